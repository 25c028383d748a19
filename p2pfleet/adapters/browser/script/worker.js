// A Worker that holds one model, or solves a puzzle. Its content policy lets it connect to nothing.
import { free, readBundle, resizable, writeBundle } from "./bundle.js";
import { confirm, restrict } from "./device.js";
import * as kvCache from "./kv_cache.js";
import { hexDigest } from "./sha256.js";

const CALL_MS = 1000;
/** The engine waits for ever for a thread that cannot start, unless it has a limit. */
const THREADS_START_MS = 30000;
const PAGE_BYTES = 65536;
/** @type {Record<string, new (buffer: ArrayBuffer) => any>} */
const ARRAYS = {
  bool: Uint8Array, int8: Int8Array, int16: Int16Array, int32: Int32Array, int64: BigInt64Array,
  uint8: Uint8Array, uint16: Uint16Array, uint32: Uint32Array, uint64: BigUint64Array,
  float16: Uint16Array, float32: Float32Array, float64: Float64Array,
};

/** @type {any} */ let ort;
/** @type {any} */ let session;
/** @type {Load} */ let terms;
/** @type {Bytes | null} A decoder's model, until its first call has patched it. */ let unopened = null;
/** @type {Bytes | null} Separate weights, until the engine has copied them. */ let weights = null;

/** Let no WebAssembly memory grow beyond `bytes`. The engine has no option for that. */
function limitMemory(/** @type {number} */ bytes) {
  WebAssembly.Memory = new Proxy(WebAssembly.Memory, {
    construct(Memory, [wanted]) {
      const pages = Math.min(wanted.maximum ?? Infinity, Math.floor(bytes / PAGE_BYTES));
      return new Memory({ ...wanted, maximum: Math.max(wanted.initial, pages) });
    },
  });
}

/**
 * @param {Bytes} model
 * @param {{name: Device, forceCpuNodeNames?: string[]}} provider
 */
async function open(model, provider) {
  session = await ort.InferenceSession.create(model, {
    executionProviders: [provider],
    externalData: weights ? [{ path: "weights", data: weights }] : undefined,
    graphOptimizationLevel: terms.optimization,
    logSeverityLevel: 3,
    extra: {
      session: {
        load_model_format: "ONNX",
        // As in a native child, since the job's memory limit allows for no packed copy of separate weights.
        disable_prepacking: weights && provider.name === "wasm" ? "1" : "0",
        ...(terms.needs.includes("float_products") && { qdq_matmulnbits_accuracy_level: "1" }),
        ...(terms.needs.includes("unfused") && { disable_quant_qdq: "1" }),
      },
      optimization: { constant_folding_max_output_size_in_bytes: "1048576" },
    },
  });
  free(model);
  weights?.buffer.resize(0);
  weights = unopened = null;
}

/** @param {Tensor[]} tensors */
const feedsOf = (tensors) =>
  Object.fromEntries(tensors.map(({ name, dtype, shape, data }) => [name, new ort.Tensor(dtype, new ARRAYS[dtype](data.buffer), shape)]));

/** @param {Record<string, any>} values */
const outputsOf = (values) =>
  terms.outputs.map((name) => {
    const { type, dims, data } = values[name];
    return { name, dtype: type, shape: dims, data: new Uint8Array(data.buffer, data.byteOffset, data.byteLength) };
  });

/** Carry out one call of the node's decoding loop. */
async function decode(/** @type {Tensor[]} */ [first, ...inputs]) {
  /** @type {Script} */
  const { patches, on_cpu, operations, past, present } = JSON.parse(new TextDecoder().decode(first.data));
  if (unopened) {
    for (const [offset, bytes] of patches) {
      if (offset === unopened.length) unopened = new Uint8Array(unopened.buffer.transfer(offset + bytes.length));
      unopened.set(bytes, offset);
    }
    await open(unopened, { name: "webgpu", forceCpuNodeNames: on_cpu });
    return null;
  }
  kvCache.apply(operations);
  const feeds = { ...feedsOf(inputs), ...kvCache.tensors(ort.Tensor, past) };
  return session.run(feeds, { logits: null, ...kvCache.tensors(ort.Tensor, present) });
}

const CALLS = {
  /**
   * Keep a piece of the weights.
   * @param {{size: number, offset: number, piece: Bytes}} given
   */
  async weights({ size, offset, piece }) {
    weights ??= resizable(size);
    weights.set(piece, offset);
    piece.buffer.resize(0);
  },

  /**
   * Return false if the model does not have its hash.
   * @param {{job: Load, model: Blob | Bytes, script: string, binary: Blob, device: Device, threads: number}} given
   */
  async load({ job, model, script, binary, device, threads }) {
    const bytes = model instanceof Blob ? new Uint8Array(await model.arrayBuffer().catch(() => new ArrayBuffer(0))) : model;
    if ((await hexDigest(bytes)) !== job.model) return false;
    terms = job;
    limitMemory(job.memory);
    if (device === "webgpu") restrict(job);
    ort = await import(script);
    ort.env.logLevel = "error";
    Object.assign(ort.env.wasm, { numThreads: threads, initTimeout: threads > 1 ? THREADS_START_MS : 0, wasmBinary: await binary.arrayBuffer() });
    if (job.decoder) unopened = bytes;
    else await open(bytes, { name: device });
    return true;
  },

  /**
   * Compute the first item, and as many more as fit into the time and into `limit` bytes.
   * @param {{inputs: Bytes[], limit: number}} given
   * @returns {Promise<Results>}
   */
  async run({ inputs, limit }) {
    const outputs = [], us = [], began = performance.now();
    let now = began, room = limit;
    for (const input of inputs) {
      const tensors = readBundle(input);
      const values = await (terms.decoder ? decode(tensors) : session.run(feedsOf(tensors)));
      const output = writeBundle(values ? outputsOf(values) : []);
      room -= output.length;
      if (room < 0 && outputs.length) break;
      if (room < 0) throw new Error(`an output has ${output.length} bytes; the limit is ${limit}`);
      const before = now;
      now = performance.now();
      outputs.push(output);
      us.push(Math.round(1000 * (now - before)));
      if (now - began > CALL_MS) break;
    }
    await confirm();
    return { outputs, us };
  },

  /** @param {{prefix: string, point: string, bits: number}} puzzle */
  async solve(puzzle) {
    return (await import("./puzzle.js")).solve(puzzle);
  },
};

onmessage = async (/** @type {MessageEvent<[keyof typeof CALLS, any]>} */ { data: [name, given] }) => {
  try {
    postMessage({ result: await CALLS[name](given) });
  } catch (error) {
    const text = error instanceof Error ? error.message : String(error);
    const memory = /bad_alloc|failed to allocate|out of memory|allocation failed|can't create a session\. failed/i.test(text);
    const cause = await confirm().catch((failure) => failure.message); // the engine reports only its effects
    postMessage({ error: cause || (memory ? "the model needs more memory than this tab gives it" : text) });
  }
};
