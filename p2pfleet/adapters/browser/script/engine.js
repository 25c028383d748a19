// Download onnxruntime-web, and call it in a Worker.

const FILES = {
  wasm: ["ort.wasm.bundle.min.mjs", "ort-wasm-simd-threaded.wasm"],
  webgpu: ["ort.webgpu.bundle.min.mjs", "ort-wasm-simd-threaded.asyncify.wasm"],
};
/** @type {Partial<Record<Device, Blob>>} Browsers cache nothing under a self-signed certificate. */
const binaries = {};

const address = (/** @type {string} */ file) => new URL(document.body.dataset.engine + file, location.href).href;

/**
 * Return an engine's WebAssembly, which is downloaded once.
 * @param {Device} device
 * @param {AbortSignal} signal
 */
export async function download(device, signal) {
  if (!binaries[device]) {
    const response = await fetch(address(FILES[device][1]), { signal });
    const told = response.headers.get("Content-Type")?.startsWith("text/plain");
    if (!response.ok) throw new Error(told ? await response.text() : `The server answers ${response.status}.`);
    // Chromium's response.blob() writes to the disk, and fails if that has only a few gigabytes free.
    binaries[device] = new Blob([await response.arrayBuffer()]);
  }
  return binaries[device];
}

/** One Worker. Its calls run one after another. */
export class Engine {
  #worker = new Worker(new URL("worker.js", import.meta.url), { type: "module" });
  #ending = new AbortController();
  /** @type {Promise<unknown>} */
  #last = Promise.resolve();
  /** @type {(reason: unknown) => void} */
  #reject = () => {};

  constructor() {
    this.#worker.onerror = (event) => this.end(event.message || "the script could not be loaded");
  }

  /**
   * @param {"weights" | "load" | "run" | "solve"} name
   * @param {object} given
   * @param {ArrayBuffer[]} [moved] Buffers of `given` that the Worker gets without a copy.
   * @returns {Promise<any>}
   */
  call(name, given, moved = []) {
    const result = this.#last.then(
      () =>
        new Promise((resolve, reject) => {
          this.#ending.signal.throwIfAborted();
          this.#reject = reject;
          this.#worker.onmessage = ({ data }) => ("error" in data ? reject(new Error(data.error)) : resolve(data.result));
          this.#worker.postMessage([name, given], moved);
        }),
    );
    this.#last = result.catch(() => {});
    return result;
  }

  /**
   * Load a job's model; return false if it does not have its hash.
   * @param {Device} device
   * @param {Load} job
   * @param {Blob | Bytes} model Bytes move to the Worker.
   * @param {number} [threads]
   * @returns {Promise<boolean>}
   */
  async load(device, job, model, threads = 1) {
    const binary = await download(device, this.#ending.signal);
    return this.call("load", { job, model, script: address(FILES[device][0]), binary, device, threads }, model instanceof Blob ? [] : [model.buffer]);
  }

  /**
   * @param {Bytes[]} inputs
   * @param {number} limit
   * @returns {Promise<Results>}
   */
  run(inputs, limit) {
    return this.call("run", { inputs, limit });
  }

  /** End the Worker, even within an endless model. Its calls fail. */
  end(reason = "it was stopped") {
    this.#worker.terminate();
    this.#ending.abort(new Error(reason));
    this.#reject(this.#ending.signal.reason);
  }
}
