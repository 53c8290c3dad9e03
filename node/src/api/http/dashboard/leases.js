// Locks and leases. The node scans its keys for the locks, so this view does not refresh by itself.

function leasesView(position, signal) {
  const nextPage = more => element("p", {}, link("Next page", "leases", { ...position, ...more }));

  async function locks() {
    const page = await ask(url("/locks", { limit: 50, start_after: position.lock }), { signal });
    const row = lock => [link(readable(rawKey(lock.name)), "key", { key: rawKey(lock.key) }), count(lock.waiting), String(lock.token), lock.lease];
    return [
      table(["Lock", "Waiting", "Token", "Lease"], page.locks.map(row), "No client holds a lock."),
      page.next && nextPage({ lock: rawKey(page.next) }),
    ];
  }

  async function leases() {
    const page = await ask(url("/leases", { limit: 50, start_after: position.lease }), { signal });
    const keys = lease => [lease.keys.map(key => box("", keyLink(rawKey(key)))), lease.next && "…"];
    const row = lease => [lease.id, lease.ttl, duration(lease.remaining_ms), keys(lease)];
    return [
      table(["Lease", "TTL", "Left", "Keys"], page.leases.map(row), "There are no leases."),
      page.next && nextPage({ lease: page.next }),
    ];
  }

  return [section("Locks and elections", loaded(locks)), section("Leases", loaded(leases)), button("Refresh", showView)];
}
