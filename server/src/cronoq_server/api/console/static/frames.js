// Splits an error's text into its message and its stack frames, the innermost frame first.

const PYTHON_START = /^\s*Traceback \(most recent call last\):/;
const PYTHON_FRAME = /^\s+File ".*", line \d+/;
const PYTHON_CHAIN = /^(?:During handling of the above exception|The above exception was the direct cause).*$/m;
const AT_FRAME = /^\s+at \S/;
const RUST_FRAME = /^\s+\d+: \S/;
const GO_PLACE = /^\t\S.*:\d+/;

// One {message, frames: [{place, code}]} per exception, the one that was raised last first.
export function exceptions(text) {
  return text.split(PYTHON_CHAIN).map(exception).reverse();
}

function exception(text) {
  const lines = text.split(/\r?\n/);
  const isPython = lines.some((line) => PYTHON_FRAME.test(line));
  const isRust = /stack backtrace:/i.test(text);
  const start = isPython ? PYTHON_FRAME : isRust ? RUST_FRAME : AT_FRAME;
  const above = [];
  const below = [];
  const frames = [];
  let open = null;
  lines.forEach((line, index) => {
    if (start.test(line) || GO_PLACE.test(lines[index + 1] ?? "")) {
      open = { place: line.trim(), code: [] };
      frames.push(open);
    } else if (open && /^\s+\S/.test(line)) {
      open.code.push(line);
    } else if (!PYTHON_START.test(line)) {
      open = null;
      (frames.length ? below : above).push(line);
    }
  });
  // The start of a message may also stand above its traceback.
  const isRepeated = below.join("\n").startsWith(above.join("\n").trim());
  const message = isRepeated ? below : [...above, ...below];
  return { message: message.join("\n").trim(), frames: isPython ? frames.reverse() : frames };
}

export const headline = (text) => exceptions(text)[0].message.split("\n")[0].slice(0, 200);
