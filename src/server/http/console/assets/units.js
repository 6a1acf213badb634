// Formats counts, sizes, durations and timestamps for display.

export function count(number, noun, plural = `${noun}s`) {
  return `${Number(number).toLocaleString("en")} ${Number(number) === 1 ? noun : plural}`;
}

export function size(bytes) {
  const units = ["B", "KiB", "MiB", "GiB", "TiB"];
  let unit = 0;
  let value = Number(bytes);
  while (value >= 1024 && unit < units.length - 1) {
    value /= 1024;
    unit += 1;
  }
  return `${unit ? value.toFixed(value < 10 ? 1 : 0) : value} ${units[unit]}`;
}

export function duration(ms) {
  if (ms < 1000) return `${ms ? ms.toFixed(ms < 1 ? 2 : ms < 10 ? 1 : 0) : 0} ms`;
  const seconds = ms / 1000;
  if (seconds < 60) return `${seconds.toFixed(1)} s`;
  const minutes = Math.floor(seconds / 60);
  if (minutes < 60) return `${minutes} min ${Math.floor(seconds % 60)} s`;
  return `${Math.floor(minutes / 60)} h ${minutes % 60} min`;
}

// The local time, preceded by the date unless it is today.
export function timestamp(at) {
  const date = new Date(at);
  const isToday = date.toDateString() === new Date().toDateString();
  return isToday ? date.toLocaleTimeString("en-GB") : date.toLocaleString("en-GB");
}

// "node 1" for the ID 1, but only "node1" for an ID that already says so.
export function nodeName(id, noun = "node") {
  return /^node/i.test(id) ? id : `${noun} ${id}`;
}

// Applies `nodeName` to a message from the server.
export function withNodeNames(text) {
  return text.replace(/\bnodes? (?=node)/gi, "");
}
