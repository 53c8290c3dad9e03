// The folders and keys below a prefix, in either keyspace.

function keysView({ keyspace = "kv", prefix = "", after = "" }) {
  const form = prefixForm("keys", { keyspace, prefix }, "List");
  form.append(button("New key", () => {
    const name = prompt("The name of the new key:", readable(prefix));
    if (name) go("key", { keyspace, key: rawKey(name) });
  }));
  const list = () => listing(keyspace, prefix, after).catch(error => {
    if (error.cause !== 403) throw error;
    return permittedKeys(keyspace);
  });
  return section("", form, breadcrumbs("keys", keyspace, prefix), loaded(list));
}

// About 100 folders and keys, with a link to the next ones.
async function listing(keyspace, prefix, after) {
  const rows = [];
  let isComplete = true;
  for (let requests = 0; after !== null && rows.length < 100 && requests < 25; requests++) {
    const page = await keyPage(keyspace, { prefix, start_after: after, limit: 100 });
    isComplete &&= page.complete;
    for (const key of page.keys.map(rawKey)) {
      if (key <= after) continue;
      const folder = key.slice(0, key.indexOf("/", prefix.length) + 1);
      const name = readable((folder || key).slice(prefix.lastIndexOf("/") + 1)) || "(this key)";
      rows.push([folder ? link(element("b", {}, name), "keys", { keyspace, prefix: folder }) : link(name, "key", { keyspace, key })]);
      // Skips the other keys of a folder. The ring takes only UTF-8.
      after = folder ? folder + (keyspace === "ring" ? rawKey("\u{10ffff}") : "\xff".repeat(8)) : key;
    }
    if (page.next === null) after = null;
    else if (rawKey(page.next) > after) after = rawKey(page.next);
  }
  return [
    !isComplete && toned("warning", "A part of the ring is unavailable, so keys may be missing."),
    table([], rows, "There are no keys here."),
    after && element("p", {}, link("Next page", "keys", { keyspace, prefix, after })),
  ];
}

async function keyPage(keyspace, query) {
  if (keyspace === "ring") return ask(url("/d", query));
  const { items, next } = await ask(url("/kv", { ...query, keys_only: true }));
  return { keys: items.map(item => item.key), next, complete: true };
}

async function permittedKeys(keyspace) {
  const permissions = Object.values((await ask("/users")).roles).flat();
  const rows = permissions.filter(one => one.keyspace === keyspace && one.access !== "write").map(({ keys }) => {
    if (keys.range) return ["a range from " + readable(rawKey(keys.range.start))];
    if (keys.key) return [keyLink(rawKey(keys.key), keyspace)];
    return [link(readable(rawKey(keys.prefix)), "keys", { keyspace, prefix: rawKey(keys.prefix) })];
  });
  return table(["You may read only"], rows, "You may read no keys of this keyspace.");
}
