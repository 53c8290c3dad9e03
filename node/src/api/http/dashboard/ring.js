// The owners of the ring, and its moves.

function ringView(_, signal) {
  return loaded(async () => ringOverview(await ask("/cluster/ring?show=repair")), signal, 2000);
}

function ringOverview(ring) {
  if (!ring.version) return section("", "There is no ring yet. The first request for a key in /d creates it.");
  const copies = Math.min(ring.copies, ring.nodes.filter(node => node.target).length);
  const kept = ring.kept_deletes;
  const row = ({ id, name, zone, alive, slots, target, repair }) => [
    [link(name, "node", { id }), !alive && toned("critical", " down"), zone && small("zone " + zone)],
    slots === target ? count(slots) : `${count(slots)} → ${count(target)}`,
    share(slots, ring.slots),
    repair?.keys != null && count(repair.keys),
    repair && repairState(repair),
  ];
  return [
    section("", box("facts",
      fact(count(ring.slots), `slots, each on ${some(copies, "node")}`),
      fact(count(ring.unavailable), "slots without a majority", ring.unavailable ? "critical" : ""),
      fact(count(ring.moving + ring.waiting), "slots still to move"),
      fact(count(ring.failures_tolerated), "more nodes may fail", ring.failures_tolerated ? "" : "warning"))),
    section("Owners",
      table(["Node", "Slots", "Share", "Records", "Repair"], ring.nodes.map(row)),
      kept && small(`Deletes have been kept for ${duration(kept.oldest_ms)}, because ${kept.reason}.`)),
    link("The keys of the ring", "keys", { keyspace: "ring" }),
  ];
}

function repairState({ compared_ms, repaired, hints }) {
  return [
    compared_ms === null ? "not compared yet" : `compared ${duration(compared_ms)} ago`,
    `, ${count(repaired)} repaired`,
    hints && box("warning", `other owners have missed ${some(hints, "write")}`),
  ];
}
