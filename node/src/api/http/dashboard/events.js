// The changes of a prefix of /kv, as they happen.

function eventsView({ prefix = "" }, signal) {
  const state = element("p", { role: "status" });
  const report = (tone, text) => fill(state, toned(tone, text));
  const latest = [];
  // The browser resumes the watch by itself.
  const source = new EventSource(location.origin + url("/watch", { prefix }));
  const stop = (tone, text) => {
    source.close();
    report(tone, text);
  };
  const arrived = ({ data }) => {
    const event = JSON.parse(data);
    if (latest.unshift({ ...event, value: glimpse(event.value) }) > 100) latest.pop();
  };
  source.addEventListener("put", arrived);
  source.addEventListener("delete", arrived);
  source.addEventListener("compacted", () => stop("critical", "Stopped: the history no longer has the next events."));
  source.onopen = () => report("good", "Watching");
  source.onerror = () => source.readyState === EventSource.CLOSED
    ? report("critical", "The node has refused the watch. Choose a prefix that you may read.")
    : report("warning", "Connecting again");
  signal.addEventListener("abort", () => source.close());

  const form = prefixForm("events", { prefix }, "Watch");
  form.append(button("Stop", () => stop("note", "Stopped")));
  const row = event => [String(event.modify_revision), event.type, keyLink(rawKey(event.key)), event.value];
  const draw = async () => table(["Revision", "Change", "Key", "Value"], latest.map(row), "No key has changed yet.");
  return section("", form, state, loaded(draw, signal, 250));
}
