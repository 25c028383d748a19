// A decoder's KV cache on the GPU. The node's decoding loop knows its buffers by number.
import { device } from "./device.js";

const COPY_SRC = 0x4, COPY_DST = 0x8, STORAGE = 0x80;
const ALIGNMENT = 16;

/** @type {Map<number, GPUBuffer>} */
const buffers = new Map();

function buffer(/** @type {number} */ number) {
  const found = buffers.get(number);
  if (!found) throw new Error(`the cache has no buffer ${number}`);
  return found;
}

/** Create, copy and free buffers. */
export function apply(/** @type {Script["operations"]} */ operations) {
  /** @type {GPUCommandEncoder | null} Consecutive copies are submitted together. */
  let encoder = null;
  for (const [at, [kind, ...given]] of operations.entries()) {
    if (kind === "new") {
      const size = Math.ceil(given[1] / ALIGNMENT) * ALIGNMENT;
      buffers.set(given[0], device.createBuffer({ size, usage: COPY_SRC | COPY_DST | STORAGE }));
    } else if (kind === "copy") {
      const [count, size, target, to, toStride, source, from, fromStride] = given;
      encoder ??= device.createCommandEncoder();
      for (let i = 0; i < count; i++) encoder.copyBufferToBuffer(buffer(source), from + i * fromStride, buffer(target), to + i * toStride, size);
      if (operations[at + 1]?.[0] === "copy") continue;
      device.queue.submit([encoder.finish()]);
      encoder = null;
    } else {
      buffer(given[0]).destroy();
      buffers.delete(given[0]);
    }
  }
}

/**
 * Return the engine's tensors by name. The number 0 stands for an empty one.
 * @param {any} Tensor
 * @param {Script["past"]} bindings
 */
export function tensors(Tensor, bindings) {
  const entries = bindings.map(([name, number, dims]) => [
    name,
    number ? Tensor.fromGpuBuffer(buffer(number), { dataType: "float32", dims }) : new Tensor("float32", [], dims),
  ]);
  return Object.fromEntries(entries);
}
