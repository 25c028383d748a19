// Numbers, times and names for people.

const PLAIN = new Intl.NumberFormat();
const THREE_DIGITS = new Intl.NumberFormat(undefined, { maximumSignificantDigits: 3 });

export const number = (value) => PLAIN.format(value);
export const rounded = (value) => THREE_DIGITS.format(value);
export const count = (value, noun) => `${number(value)} ${noun}${value === 1 ? "" : "s"}`;
export const shortPeer = (peer) => `…${peer.slice(-8)}`;
export const sum = (rows, key) => rows.reduce((total, row) => total + (row[key] ?? 0), 0);
/** Pairs of a key and its items, sorted by key. */
export const grouped = (items, keyOf) => [...new Set(items.map(keyOf))].sort().map((key) => [key, items.filter((one) => keyOf(one) === key)]);

export function sentence(text) {
  return text[0].toUpperCase() + text.slice(1) + (/[.!?]$/.test(text) ? "" : ".");
}

export function duration(seconds) {
  const whole = seconds < 300 ? Math.max(0, Math.round(seconds)) : 60 * Math.round(seconds / 60);
  const parts = (size, name, smaller, other) => {
    const rest = Math.floor((whole % size) / smaller);
    return `${Math.floor(whole / size)} ${name}${rest ? ` ${rest} ${other}` : ""}`;
  };
  if (whole < 60) return `${whole} s`;
  if (whole < 3600) return parts(60, "min", 1, "s");
  return whole < 48 * 3600 ? parts(3600, "h", 60, "min") : parts(86400, "d", 3600, "h");
}

/** A time of day, with as much of the date or the seconds as a period of `spanMs` needs. */
export function clock(ms, spanMs = 3.6e6) {
  const options = { hour: "2-digit", minute: "2-digit", hourCycle: "h23" };
  if (spanMs < 6e5) options.second = "2-digit";
  if (spanMs > 9e7) Object.assign(options, { month: "short", day: "numeric" });
  return new Date(ms).toLocaleString(undefined, options);
}

export function rate(perSecond, noun) {
  if (perSecond >= 1) return `${rounded(perSecond)} ${noun}s/s`;
  return perSecond >= 1 / 60 ? `${rounded(perSecond * 60)} ${noun}s/min` : `${rounded(perSecond * 3600)} ${noun}s/h`;
}

export function energy(kwh) {
  return kwh >= 1 ? amount(kwh, "kWh") : amount(kwh * 1000, "Wh");
}

/** Traffic, in decimal units as providers count it. */
export const dataSize = (mb) => (mb >= 1000 ? amount(mb / 1000, "GB") : amount(mb, "MB"));
export const memorySize = (mib) => (mib >= 1024 ? amount(mib / 1024, "GiB") : `${mib}\u00A0MiB`);

/** A quantity with three digits, at most two of them decimals, that stays on one line. */
export function amount(value, unit) {
  return `${rounded(value < 1 ? +value.toFixed(2) : value)}\u00A0${unit}`;
}
