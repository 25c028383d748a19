// One job in this tab: its model, on the processor and perhaps on the GPU.
import * as cache from "./cache.js";
import { Engine } from "./engine.js";
import { Gpu } from "./gpu.js";
import { cores, useOneCore } from "./view.js";

export class Job {
  #cpu = new Engine();
  #threads = cores();
  #ended = false;
  /** @type {Gpu | null} */ #gpu = null;

  /** @param {Load} terms */
  constructor(terms) {
    this.terms = terms;
  }

  /**
   * Load the model that the node sent, or else the cached one. Return false if there is none.
   * @param {Blob} [sent]
   */
  async load(sent) {
    const model = sent ?? (await cache.find(this.terms.model));
    if (!model || !(await this.#loadOnCpu(model))) {
      if (sent) throw new Error("the model does not have its hash, or the browser has no room for it");
      return false;
    }
    cache.keep(this.terms.model, model, !!sent);
    this.#gpu = new Gpu(this.terms, model, this.#cpu);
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
    return { ...(fromGpu ?? (await this.#cpu.run(inputs, limit))), gpu: !!fromGpu, threads: this.#threads };
  }

  end() {
    this.#ended = true;
    this.#gpu?.end();
    this.#cpu.end();
  }

  /** An engine's threads are fixed when it starts, so another number needs a new one. */
  #restart() {
    this.#gpu?.end();
    this.#cpu.end();
    [this.#cpu, this.#threads] = [new Engine(), cores()];
  }

  /**
   * @param {Blob} model
   * @returns {Promise<boolean>}
   */
  async #loadOnCpu(model) {
    try {
      return await this.#cpu.load("wasm", this.terms, model, this.#threads);
    } catch (error) {
      if (this.#ended || this.#threads === 1) throw error;
      useOneCore();
      this.#restart();
      return this.#loadOnCpu(model);
    }
  }
}
