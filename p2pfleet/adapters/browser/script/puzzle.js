// Search for the key of a visitor: add the base point of Ed25519 until the hash has enough zeros.
import { sha256 } from "./sha256.js";

/** @typedef {[bigint, bigint, bigint, bigint]} Point Extended coordinates X, Y, Z, T. */

const P = 2n ** 255n - 19n;
const LOW = 2n ** 255n - 1n;
const BATCH = 512;

/** Multiply two numbers that are not negative. The result is below 2 ** 256, and not yet least. */
function times(/** @type {bigint} */ a, /** @type {bigint} */ b) {
  let product = a * b;
  product = (product & LOW) + 19n * (product >> 255n);
  return (product & LOW) + 19n * (product >> 255n);
}

function power(/** @type {bigint} */ base, /** @type {bigint} */ exponent) {
  let result = 1n;
  for (; exponent; exponent >>= 1n, base = times(base, base)) if (exponent & 1n) result = times(result, base);
  return result % P;
}

const minus = (/** @type {bigint} */ a, /** @type {bigint} */ b) => a - b + FOUR_P;
const FOUR_P = 4n * P;
const D = times(P - 121665n, power(121666n, P - 2n));
const fromHex = (/** @type {string} */ hex) => Uint8Array.from(hex.match(/../g) ?? [], (pair) => parseInt(pair, 16));

/**
 * Decode a point (RFC 8032, section 5.1.3).
 * @param {Uint8Array} bytes
 * @returns {Point}
 */
function decode(bytes) {
  const number = bytes.reduceRight((high, byte) => (high << 8n) | BigInt(byte), 0n);
  const y = number & LOW;
  const square = times(minus(times(y, y), 1n), power(times(D, times(y, y)) + 1n, P - 2n)) % P;
  let x = power(square, (P + 3n) / 8n);
  if (times(x, x) % P !== square) x = times(x, power(2n, (P - 1n) / 4n)) % P;
  if ((x & 1n) !== number >> 255n) x = P - x;
  return [x, y, 1n, times(x, y)];
}

const [BX, BY, , BT] = decode(fromHex("58" + "66".repeat(31)));
const [B_MINUS, B_PLUS, B_T] = [minus(BY, BX) % P, (BY + BX) % P, times(2n * D, BT)];

/**
 * Add the base point (RFC 8032, section 5.1.4).
 * @param {Point} point
 * @returns {Point}
 */
function next([x, y, z, t]) {
  const a = times(minus(y, x), B_MINUS), b = times(y + x, B_PLUS), c = times(t, B_T), d = z + z;
  const e = minus(b, a), f = minus(d, c), g = d + c, h = b + a;
  return [times(e, f), times(g, h), times(f, g), times(e, h)];
}

/**
 * Return the least k for which SHA-256 of `prefix` and `start + k * B` begins with `bits` zeros.
 * @param {{prefix: string, point: string, bits: number}} puzzle
 */
export function solve({ prefix, point: start, bits }) {
  const message = fromHex(prefix + start);
  const key = new DataView(message.buffer, message.length - 32);
  let point = decode(fromHex(start));
  for (let first = 0; ; first += BATCH) {
    // One inversion serves the whole batch.
    const points = [], products = [1n];
    for (let i = 0; i < BATCH; i++, point = next(point)) {
      points.push(point);
      products.push(times(products[i], point[2]));
    }
    let inverse = power(products[BATCH], P - 2n), found = -1;
    for (let i = BATCH - 1; i >= 0; i--) {
      const [x, y, z] = points[i];
      const scale = times(inverse, products[i]);
      inverse = times(inverse, z);
      let encoded = (times(y, scale) % P) | (((times(x, scale) % P) & 1n) << 255n);
      for (let at = 0; at < 32; at += 8, encoded >>= 64n) key.setBigUint64(at, encoded, true);
      const [high, low] = sha256(message);
      if ((high ? Math.clz32(high) : 32 + Math.clz32(low)) >= bits) found = i;
    }
    if (found >= 0) return first + found;
  }
}
