// Tensor bundles: canonical MessagePack arrays of [name, dtype, shape, data] (protocol/encoding.md).

/** @type {Record<string, [string, number]>} The kind of each marker, and the width of its number. */
const MARKERS = {
  0xc4: ["bytes", 1], 0xc5: ["bytes", 2], 0xc6: ["bytes", 4],
  0xcc: ["number", 1], 0xcd: ["number", 2], 0xce: ["number", 4], 0xcf: ["number", 8],
  0xd9: ["text", 1], 0xda: ["text", 2], 0xdc: ["array", 2],
};
const DECODER = new TextDecoder("utf-8", { ignoreBOM: true });
const ENCODER = new TextEncoder();

/**
 * Read a bundle that the node has checked. Each tensor's data is a copy, and so aligned.
 * @param {Bytes} bytes
 * @returns {Tensor[]}
 */
export function readBundle(bytes) {
  let at = 0;
  /** @returns {any} */
  function value() {
    const marker = bytes[at++];
    if (marker < 0x80) return marker;
    const [kind, width] = MARKERS[marker] ?? [marker < 0xa0 ? "array" : "text", 0];
    let number = width ? 0 : marker - (marker < 0xa0 ? 0x90 : 0xa0);
    for (let i = 0; i < width; i++) number = number * 256 + bytes[at++];
    if (kind === "number") return number;
    if (kind === "array") return Array.from({ length: number }, value);
    const data = bytes.slice(at, (at += number));
    return kind === "text" ? DECODER.decode(data) : data;
  }
  return value().map((/** @type {any[]} */ [name, dtype, shape, data]) => ({ name, dtype, shape, data }));
}

/**
 * @param {Tensor[]} tensors
 * @returns {Bytes}
 */
export function writeBundle(tensors) {
  /** @type {ArrayLike<number>[]} */
  const parts = [];
  /** Write `number` after the shortest of the markers from `first` on. */
  const wide = (/** @type {number} */ first, /** @type {number} */ number) => {
    const index = [2 ** 8, 2 ** 16, 2 ** 32, Infinity].findIndex((limit) => number < limit);
    const digit = (/** @type {unknown} */ _, /** @type {number} */ i) => Math.floor(number / 256 ** i) % 256;
    parts.push([first + index], Array.from({ length: 2 ** index }, digit).reverse());
  };
  const array = (/** @type {number} */ length) =>
    parts.push(length < 16 ? [0x90 + length] : [0xdc, length >> 8, length & 255]);
  array(tensors.length);
  for (const { name, dtype, shape, data } of tensors) {
    array(4);
    for (const text of [ENCODER.encode(name), ENCODER.encode(dtype)]) {
      if (text.length < 32) parts.push([0xa0 + text.length]);
      else wide(0xd9, text.length);
      parts.push(text);
    }
    array(shape.length);
    for (const length of shape) {
      if (length < 128) parts.push([length]);
      else wide(0xcc, length);
    }
    wide(0xc4, data.length);
    parts.push(data);
  }
  return join(parts);
}

/** Return bytes that `resize(0)` frees without waiting for the garbage collector. They may exceed 2 GiB. */
export const resizable = (/** @type {number} */ size) => new Uint8Array(new ArrayBuffer(size, { maxByteLength: size }), 0, size);

/** Free a buffer now. A page that allocates little may not collect its garbage for minutes. */
export const free = (/** @type {Bytes} */ bytes) => void bytes.buffer.transfer?.(0);

/** @param {ArrayLike<number>[]} parts */
export function join(parts, allocate = (/** @type {number} */ size) => new Uint8Array(size)) {
  const whole = allocate(parts.reduce((size, part) => size + part.length, 0));
  let at = 0;
  for (const part of parts) {
    whole.set(part, at);
    at += part.length;
  }
  return whole;
}
