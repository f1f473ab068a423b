// Formats numbers, sizes and times. An unknown value is shown as a dash, never as zero.

export const unknown = "–";
export const isKnown = value => value !== null && value !== undefined;
const ifKnown = format => value => isKnown(value) ? format(value) : unknown;

export const gib = 2 ** 30;

export const number = ifKnown(new Intl.NumberFormat("en").format);
export const plural = (n, noun) => `${number(n)} ${n === 1 ? noun : noun + "s"}`;
export const list = items => items.length < 2 ? items.join("") : `${items.slice(0, -1).join(", ")} and ${items.at(-1)}`;
export const words = code => code.replaceAll("_", " ");
export const sentence = text => text.charAt(0).toUpperCase() + text.slice(1);

// percent rounds down, so that "100%" always means all.
export const percent = ifKnown(ratio => Math.floor(ratio * 100 + 1e-9) + "%");
// rate has one decimal, as in kvctrld status, because a recomputed share is often below 1%.
export const rate = ifKnown(ratio => +(ratio * 100).toFixed(1) + "%");

const threeDigits = value => String(+value.toPrecision(3));
export const compact = ifKnown(value => {
  if (value >= 1e6) return threeDigits(value / 1e6) + "M";
  return value >= 1e3 ? threeDigits(value / 1e3) + "k" : threeDigits(value);
});

export const latency = ifKnown(ms => {
  if (ms >= 1000) return threeDigits(ms / 1000) + " s";
  return ms >= 1 ? threeDigits(ms) + " ms" : threeDigits(ms * 1000) + " µs";
});

export const bytes = ifKnown(n => {
  const units = ["B", "KiB", "MiB", "GiB", "TiB", "PiB", "EiB"];
  let unit = 0;
  for (; n >= 1024; unit++) n /= 1024;
  return `${unit > 0 && n < 10 ? n.toFixed(1) : Math.round(n)} ${units[unit]}`;
});

// bytesOf returns "3.0 of 8.0 GiB", or "512 MiB of 8.0 GiB" if the units differ.
export const bytesOf = (used, total) => `${bytes(used)} of ${bytes(total)}`.replace(/ (\w+)( of .* \1)$/, "$2");

export const duration = ifKnown(seconds => {
  const s = Math.max(0, Math.round(seconds));
  if (s < 120) return s + " s";
  if (s < 7200) return Math.round(s / 60) + " min";
  return s < 172800 ? Math.round(s / 3600) + " h" : Math.round(s / 86400) + " days";
});

export const clock = new Intl.DateTimeFormat("en-GB", {timeStyle: "medium"}).format;
export const dayAndClock = new Intl.DateTimeFormat("en-GB", {dateStyle: "medium", timeStyle: "medium"}).format;
export const dateTime = new Intl.DateTimeFormat("en-GB", {dateStyle: "medium", timeStyle: "long"}).format;

export const hostPort = (host, port) => `${host.includes(":") && !host.startsWith("[") ? `[${host}]` : host}:${port}`;
export const tagList = tags => Object.entries(tags ?? {}).map(([name, value]) => `${name}=${value}`).join(", ");
