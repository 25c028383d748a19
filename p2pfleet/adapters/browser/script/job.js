// One job in this tab: its model, on the processor and perhaps on the GPU, or only on the GPU.
import { free, join, resizable } from "./bundle.js";
import * as cache from "./cache.js";
import { Engine } from "./engine.js";
import { Gpu, mayTry } from "./gpu.js";
import { cores, useOneCore } from "./view.js";

export class Job {
  #engine = new Engine();
  /** @type {Engine | null} It gets a copy of separate weights, for the trial of the GPU. */ #second = null;
  #threads = cores();
  #ended = false;
  /** @type {Gpu | null} */ #gpu = null;

  /** @param {Load} terms */
  constructor(terms) {
    this.terms = terms;
    if (terms.weights && mayTry(terms)) this.#second = new Engine();
  }

  /**
   * @param {number} offset
   * @param {Bytes[]} parts
   */
  async addWeights(offset, parts) {
    const give = (/** @type {Engine} */ engine, piece = join(parts, resizable)) => engine.call("weights", { size: this.terms.weights, offset, piece }, [piece.buffer]);
    await give(this.#engine);
    if (this.#second) await give(this.#second).catch(() => this.#second?.end());
  }

  /**
   * Load the model that the node sent, or else the cached one. Return false if there is none.
   * @param {Bytes[]} [parts]
   */
  async load(parts) {
    if (this.terms.gpu_only) return !!parts && this.#loadOnGpu(parts);
    const sent = parts && new Blob(parts.splice(0));
    if (this.terms.weights && !sent) return false;
    const model = sent ?? (await cache.find(this.terms.model));
    if (!model || !(await this.#loadEngine(model))) {
      if (sent) throw new Error("the model does not have its hash, or the browser has no room for it");
      return false;
    }
    cache.keep(this.terms.model, model, !!sent);
    this.#gpu = new Gpu(this.terms, model, this.#engine, this.#second);
    return true;
  }

  /**
   * @param {Bytes[]} inputs
   * @param {number} limit The most bytes of output.
   */
  async run(inputs, limit) {
    if (this.#threads !== cores()) {
      this.#restart();
      if (!(await this.load())) throw new Error("the model cannot be read again");
    }
    const fromGpu = await this.#gpu?.run(inputs, limit);
    return { ...(fromGpu ?? (await this.#engine.run(inputs, limit))), gpu: !!fromGpu || this.terms.gpu_only, gpu_refusal: this.#gpu?.refusal, threads: this.#threads };
  }

  end() {
    this.#ended = true;
    this.#second?.end();
    this.#gpu?.end();
    this.#engine.end();
  }

  /**
   * Hand the model to the engine, and keep no copy: the node does not count one.
   * @param {Bytes[]} parts
   */
  async #loadOnGpu(parts) {
    const model = join(parts);
    parts.forEach(free);
    if (await this.#engine.load("webgpu", this.terms, model)) return true;
    throw new Error("the model does not have its hash");
  }

  /** An engine's threads are fixed when it starts, so another number needs a new one. */
  #restart() {
    this.#gpu?.end();
    this.#engine.end();
    [this.#engine, this.#threads] = [new Engine(), cores()];
  }

  /**
   * @param {Blob} model
   * @returns {Promise<boolean>}
   */
  async #loadEngine(model) {
    try {
      return await this.#engine.load("wasm", this.terms, model, this.#threads);
    } catch (error) {
      if (this.#ended || this.#threads === 1) throw error;
      useOneCore();
      this.#restart();
      return this.#loadEngine(model);
    }
  }
}
