// JSON whose integers are kept exactly: what a double cannot hold becomes a BigInt.

// Few answers have such integers, and asking for the source of every value takes far longer.
const LONG_INTEGER = /[[,:]-?(?:9\d{15}|\d{17,})[,\]}]/;

export function parse(text) {
  return LONG_INTEGER.test(text) ? JSON.parse(text, exact) : JSON.parse(text);
}

function exact(key, value, context) {
  const isExact = typeof value !== "number" || Number.isSafeInteger(value) || !context?.source;
  return isExact || !/^-?\d+$/.test(context.source) ? value : BigInt(context.source);
}

// What a value of a result is in JSON.
export function literal(value) {
  return typeof value === "string" ? JSON.stringify(value) : String(value);
}

export function isNumber(value) {
  return typeof value === "number" || typeof value === "bigint";
}
