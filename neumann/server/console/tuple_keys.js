// Converts tuple keys between their stored form (format/tuple_keys.py) and the JSON array that people see.

// Matches the next part of such an array. It captures a string without its closing quote, and that quote; or an
// integer; or a UUID; or a time, and its fraction of a second.
const JSON_PART = new RegExp(
  String.raw`\s*(?:("(?:[^"\\]|\\.)*)("|$)|(0|-?[1-9]\d{0,25})|\{\s*"\$uuid":\s*"([\da-f-]{36})"\s*\}|` +
    String.raw`\{\s*"\$time":\s*"([\dT:-]{19})(?:\.(\d{1,6}))?Z"\s*\})(?:\s*(?:,\s*|\]\s*$|$))`,
  "gy",
);

const complement = (digits) => digits.replace(/\d/g, (digit) => 9 - digit);

// Converts one part of a tuple key to JSON, or returns null if it is not such a part. The prefix
// gives the type: s is a string, u a UUID, t a time, and i an integer.
function tuplePartJson(part) {
  const text = part.slice(2);
  if (/^s:([^\x00-,]|,[01][\da-f]|,2[\da-c])*$/.test(part)) {
    return JSON.stringify(text.replace(/,(..)/g, (_, code) => String.fromCharCode(parseInt(code, 16))));
  }
  if (/^u:[\da-f]{8}(-[\da-f]{4}){3}-[\da-f]{12}$/.test(part)) return `{"$uuid": "${text}"}`;
  if (/^t:\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{6}Z$/.test(part)) return `{"$time": "${text.replace(".000000", "")}"}`;

  const digits = text.slice(1);
  const letter = parseInt(text[0], 36) - 9; // its position in the alphabet encodes the number of digits
  if (/^i:[a-z](0|[1-9]\d*)$/.test(part) && digits.length === letter) return digits;
  // A negative integer has a capital letter, counted from Z, and the nines' complement of its digits.
  if (/^i:[A-Z][0-8]\d*$/.test(part) && digits.length === 27 - letter) {
    return `-${complement(digits)}`;
  }
  return null;
}

// Formats a tuple key as --key-json accepts it. Any other text is unchanged.
function keyText(key) {
  if (!key.endsWith("!")) return key;
  const parts = key.slice(0, -1).split("!").map(tuplePartJson);
  return parts.includes(null) ? key : `[${parts.join(", ")}]`;
}

// Returns the stored form of a match of JSON_PART. A string that is not closed stands for all that begin with it.
function storedPart([, string, quote, integer, uuid, time, fraction = ""]) {
  if (string) {
    const escape = (character) => `,${character.charCodeAt(0).toString(16).padStart(2, "0")}`;
    return `s:${JSON.parse(`${string}"`).replace(/[\x00-,]/g, escape)}${quote && "!"}`;
  }
  if (uuid) return `u:${uuid}!`;
  if (time) return `t:${time}.${fraction.padEnd(6, "0")}Z!`;

  const digits = integer.replace("-", "");
  if (digits === integer) return `i:${(9 + digits.length).toString(36)}${digits}!`;
  return `i:${(36 - digits.length).toString(36).toUpperCase()}${complement(digits)}!`;
}

// Returns the stored prefix of the tuple keys that begin like `text`, such as ["ann", 1] or ["an. Returns null if that
// is not the beginning of a tuple key.
function storedTuplePrefix(text) {
  if (!text.startsWith("[")) return null;
  const parts = [...text.slice(1).matchAll(JSON_PART)];
  if (!parts.length || parts.map(([matched]) => matched).join("") !== text.slice(1)) return null;
  try {
    return parts.map(storedPart).join("");
  } catch {
    return null; // a string has an invalid escape
  }
}
