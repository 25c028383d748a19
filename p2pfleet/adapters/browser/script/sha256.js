// SHA-256 (FIPS 180-4). A page on plain http has no WebCrypto.

/** @type {number[]} */
const PRIMES = [];
for (let n = 2; PRIMES.length < 64; n++) if (PRIMES.every((prime) => n % prime)) PRIMES.push(n);
const K = Int32Array.from(PRIMES, (prime) => (Math.cbrt(prime) % 1) * 2 ** 32);
const INITIAL = Int32Array.from(PRIMES.slice(0, 8), (prime) => (Math.sqrt(prime) % 1) * 2 ** 32);
const W = new Int32Array(64);
const TAIL = new Uint8Array(128);

const turn = (/** @type {number} */ x, /** @type {number} */ n) => (x >>> n) | (x << (32 - n));

/**
 * @param {Int32Array} state
 * @param {Uint8Array} bytes
 * @param {number} at
 */
function compress(state, bytes, at) {
  let a = state[0], b = state[1], c = state[2], d = state[3];
  let e = state[4], f = state[5], g = state[6], h = state[7];
  for (let i = 0; i < 64; i++, at += 4) {
    if (i < 16) W[i] = (bytes[at] << 24) | (bytes[at + 1] << 16) | (bytes[at + 2] << 8) | bytes[at + 3];
    else {
      const x = W[i - 15], y = W[i - 2];
      W[i] = W[i - 16] + (turn(x, 7) ^ turn(x, 18) ^ (x >>> 3)) + W[i - 7] + (turn(y, 17) ^ turn(y, 19) ^ (y >>> 10));
    }
    const first = (h + (turn(e, 6) ^ turn(e, 11) ^ turn(e, 25)) + ((e & f) ^ (~e & g)) + K[i] + W[i]) | 0;
    const second = ((turn(a, 2) ^ turn(a, 13) ^ turn(a, 22)) + ((a & b) ^ (a & c) ^ (b & c))) | 0;
    h = g; g = f; f = e; e = (d + first) | 0;
    d = c; c = b; b = a; a = (first + second) | 0;
  }
  state[0] += a; state[1] += b; state[2] += c; state[3] += d;
  state[4] += e; state[5] += f; state[6] += g; state[7] += h;
}

/**
 * Return the hash as eight words.
 * @param {Uint8Array} bytes
 */
export function sha256(bytes) {
  const state = INITIAL.slice();
  const rest = bytes.length % 64;
  for (let at = 0; at + 64 <= bytes.length; at += 64) compress(state, bytes, at);
  TAIL.fill(0).set(bytes.subarray(bytes.length - rest));
  TAIL[rest] = 0x80;
  const end = rest < 56 ? 64 : 128;
  for (let at = end - 1, bits = bytes.length * 8; bits; bits = Math.floor(bits / 256)) TAIL[at--] = bits % 256;
  for (let at = 0; at < end; at += 64) compress(state, TAIL, at);
  return state;
}

/** @param {Bytes} bytes */
export async function hexDigest(bytes) {
  const native = await globalThis.crypto?.subtle?.digest("SHA-256", bytes);
  const [parts, digits] = native ? [new Uint8Array(native), 2] : [sha256(bytes), 8];
  return [...parts].map((part) => (part >>> 0).toString(16).padStart(digits, "0")).join("");
}
