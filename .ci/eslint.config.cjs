// ESLint's recommended rules. The packages `@eslint/js` and `globals` usually provide these lists, but only npm has them.
const { builtinRules } = require("eslint/use-at-your-own-risk");

const recommended = [...builtinRules].filter(([, rule]) => rule.meta.docs.recommended);
// Node.js has the APIs that it shares with browsers, such as `fetch`.
const shared = Object.getOwnPropertyNames(globalThis);
// Add to this list if ESLint calls another global of browsers undefined.
const ofBrowsers = `CSS DOMParser Element EventSource FileReader HTMLElement HTMLInputElement Image IntersectionObserver
    KeyboardEvent MutationObserver Node ResizeObserver addEventListener alert cancelAnimationFrame confirm document
    getComputedStyle history innerWidth location matchMedia prompt removeEventListener requestAnimationFrame scrollTo
    window`.split(/\s+/);

module.exports = [
    {
        // The last pattern matches scripts without an extension.
        files: ["**/*.{js,mjs,cjs}", "**/!(*.*)"],
        languageOptions: { globals: Object.fromEntries([...shared, ...ofBrowsers].map((name) => [name, "readonly"])) },
        rules: Object.fromEntries(recommended.map(([name]) => [name, "error"])),
    },
];
