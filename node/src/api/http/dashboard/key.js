// One key: its value, the differences between its versions, and its editor.

// The time for a comparison grows with the square of this number.
const MAX_DIFF_LINES = 2000;

function keyView({ keyspace = "kv", key = "", revision }) {
  return [breadcrumbs("keys", keyspace, key), loaded(() => keyspace === "ring" ? ringKey(key) : logKey(key, revision))];
}

async function logKey(key, revision) {
  const history = query => ask(url("/history/" + escaped(key), query));
  const { events, next } = await history({ revision, limit: 20 });
  const [shown, previous] = events;
  const latest = revision ? (await history({ limit: 1 })).events[0] : shown;
  const exists = latest?.type === "put";
  // A change fails if another client has changed the key since this read.
  const headers = exists ? { "If-Match": `"${latest.modify_revision}"` } : { "If-None-Match": "*" };
  const isOld = shown?.modify_revision !== latest?.modify_revision;
  const row = event => [
    link(String(event.modify_revision), "key", { key, revision: event.modify_revision }),
    event.time && new Date(event.time).toLocaleString(),
    event.type === "put" ? glimpse(event.value) : toned("critical", "deleted"),
  ];
  return [
    section(shown && `Revision ${shown.modify_revision}`,
      isOld && element("p", {}, "This is not ", link("the latest version", "key", { key }), ". Saving it brings it back."),
      editor({ keyspace: "kv", key, headers, exists }, shown)),
    previous && section(`Changes since revision ${previous.modify_revision}`, differences(previous, shown)),
    shown && section("History", table(["Revision", "Time", "Value"], events.map(row)), next && link("Older changes", "key", { key, revision: next })),
  ];
}

async function ringKey(key) {
  const { context, siblings } = await ask(`/d/${escaped(key)}?siblings=all`).catch(error => {
    if (error.cause !== 404) throw error;
    return { context: "none", siblings: [] };
  });
  const [latest, ...others] = siblings;
  const target = { keyspace: "ring", key, headers: { "Muster-Context": context }, exists: siblings.length > 0 };
  return [
    section(others.length && `The latest of ${siblings.length} concurrent values. Saving replaces all of them`, editor(target, latest)),
    others.map(other => section("From a concurrent value to the latest", differences(other, latest))),
  ];
}

// Shows a version of a key, with the buttons that change the key.
function editor({ keyspace, key, headers, exists }, version) {
  const hasValue = version?.value != null;
  const raw = atob(version?.value ?? "");
  const text = textOf(raw);
  // A text area would change binary data and line ends.
  const readOnly = text === null || text.includes("\r");
  const input = element("textarea", { value: text ?? formatted(version), rows: 14, readOnly, ariaLabel: "Value", spellcheck: false });
  const outcome = box("");

  async function change(request) {
    try {
      await ask((keyspace === "ring" ? "/d/" : "/kv/") + escaped(key), request);
      go("key", { keyspace, key });
    } catch (error) {
      fill(outcome, failure(error.cause === 412 ? new Error("Another client has changed this key. Reload the page.") : error));
    }
  }

  function save() {
    const type = version?.content_type && { "Content-Type": version.content_type };
    change({ method: "PUT", headers: { ...headers, ...type }, body: readOnly ? toBytes(raw) : new TextEncoder().encode(input.value) });
  }

  function remove() {
    const warning = keyspace === "ring" ? " The ring has no history, so this cannot be undone." : "";
    if (confirm(`Delete the key "${readable(key)}"?${warning}`)) change({ method: "DELETE", headers });
  }

  function edit() {
    fill(content, input, box("tools", button("Save", save), button("Cancel", showView)));
    input.focus();
  }

  const content = box("",
    hasValue && element("pre", {}, formatted(version)),
    box("tools", button(hasValue ? "Edit" : "Create", edit), exists && button("Delete", remove)));
  const expiry = version?.lease ? `lease ${version.lease}` : version?.ttl_ms && `TTL ${duration(version.ttl_ms)}`;
  const facts = [size(raw.length), text === null && "binary", version?.content_type, expiry && `${expiry}, which saving removes`];
  return [small(hasValue ? facts.filter(Boolean).join(", ") : "This key does not exist."), content, outcome];
}

// A value for reading. JSON in one line is indented, unless that would change a number or anything else.
function formatted(version) {
  const raw = atob(version.value ?? "");
  const text = textOf(raw) ?? readable(raw.slice(0, 4096)) + (raw.length > 4096 ? "…" : "");
  try {
    const parsed = JSON.parse(text);
    const bare = json => json.replace(/\s/g, "");
    return !text.trim().includes("\n") && bare(JSON.stringify(parsed)) === bare(text) ? JSON.stringify(parsed, null, 2) : text;
  } catch {
    return text;
  }
}

function differences(before, after) {
  if (before.value === after.value) return small("The value is the same.");
  const lines = [before, after].map(version => version.value ? formatted(version).split("\n") : []);
  if (lines.some(all => all.length > MAX_DIFF_LINES)) return small("The values are too long to compare here.");
  const parts = Diff.diffArrays(...lines).map(({ added, removed, value }) => {
    const [tag, sign] = added ? ["ins", "+"] : removed ? ["del", "-"] : ["span", " "];
    const shown = tag === "span" && value.length > 7 ? [...value.slice(0, 3), "…", ...value.slice(-3)] : value;
    return element(tag, {}, shown.map(line => `${sign} ${line}\n`).join(""));
  });
  return element("pre", {}, parts);
}
