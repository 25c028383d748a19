// Compare two outputs within a job's tolerance (protocol/comparison.md).
import { readBundle } from "./bundle.js";

/** @param {number} bits */
function half(bits) {
  const exponent = (bits >> 10) & 31;
  const fraction = bits & 1023;
  const finite = exponent ? (1024 + fraction) * 2 ** (exponent - 25) : fraction * 2 ** -24;
  return (bits >> 15 ? -1 : 1) * (exponent < 31 ? finite : fraction ? NaN : Infinity);
}

/** @param {Tensor} tensor */
function floats({ dtype, data }) {
  if (dtype === "float16") return Float32Array.from(new Uint16Array(data.buffer), half);
  if (dtype === "float32") return new Float32Array(data.buffer);
  return dtype === "float64" ? new Float64Array(data.buffer) : null;
}

/**
 * @param {Tensor} reference
 * @param {Tensor} other
 * @param {[number, number]} tolerance
 */
function close(reference, other, [absolute, relative]) {
  const layout = (/** @type {Tensor} */ { name, dtype, shape, data }) => `${[name, dtype, shape, data.length]}`;
  if (layout(reference) !== layout(other)) return false;
  const [expected, found] = [floats(reference), floats(other)];
  if (!expected || !found) return reference.data.every((byte, i) => byte === other.data[i]);
  let [largest, distance] = [0, 0];
  for (let i = 0; i < expected.length; i++) {
    if (Number.isFinite(expected[i]) && Number.isFinite(found[i])) {
      largest = Math.max(largest, Math.abs(expected[i]));
      distance = Math.max(distance, Math.abs(expected[i] - found[i]));
    } else if (!Object.is(expected[i], found[i])) return false;
  }
  return distance <= absolute + relative * largest;
}

/**
 * Whether the bundle `other` is the same answer as `reference`.
 * @param {Bytes} reference
 * @param {Bytes} other
 * @param {[number, number][]} tolerances Absolute and relative, for each output.
 */
export function agree(reference, other, tolerances) {
  const [expected, found] = [readBundle(reference), readBundle(other)];
  return expected.length === found.length && expected.every((one, i) => close(one, found[i], tolerances[i]));
}
