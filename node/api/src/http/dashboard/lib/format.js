// Formats numbers with their units.

const DURATION_UNITS = [
  { name: "d", ms: 86_400_000 },
  { name: "h", ms: 3_600_000 },
  { name: "min", ms: 60_000 },
];

const SIZE_UNITS = [
  { name: "GiB", bytes: 2 ** 30 },
  { name: "MiB", bytes: 2 ** 20 },
  { name: "KiB", bytes: 2 ** 10 },
];

export function formatNumber(number) {
  return number.toLocaleString("en", { maximumFractionDigits: 1 });
}

/** Returns "1 node" or "2 nodes". */
export function formatCount(number, noun) {
  return `${formatNumber(number)} ${noun}${number === 1 ? "" : "s"}`;
}

/** Returns "15/s" or "1.2K/s". */
export function formatRate(perSecond) {
  return `${perSecond.toLocaleString("en", { notation: "compact", maximumSignificantDigits: 3 })}/s`;
}

/** Returns "0.56 ms", "18 ms" or "1.5 s". */
export function formatLatency(ms) {
  if (ms >= 1000) {
    return `${formatNumber(ms / 1000)} s`;
  }
  return `${ms.toLocaleString("en", { maximumFractionDigits: ms < 10 ? 2 : 0 })} ms`;
}

/** Rounds down to the largest unit that fits at least twice: "90 s", but "2 min". */
export function formatDuration(ms) {
  for (const unit of DURATION_UNITS) {
    if (ms >= 2 * unit.ms) {
      return `${Math.floor(ms / unit.ms)} ${unit.name}`;
    }
  }
  return `${Math.floor(ms / 1000)} s`;
}

export function formatSize(bytes) {
  for (const unit of SIZE_UNITS) {
    if (bytes >= unit.bytes) {
      return `${formatNumber(bytes / unit.bytes)} ${unit.name}`;
    }
  }
  return `${formatNumber(bytes)} B`;
}
