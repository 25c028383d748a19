// One job in this tab: its model, on the processor and perhaps on the GPU.
import * as cache from "./cache.js";
import { Engine } from "./engine.js";
import { Gpu } from "./gpu.js";

export class Job {
  #cpu = new Engine();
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
    if (!model || !(await this.#cpu.load("wasm", this.terms, model))) {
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
    const fromGpu = await this.#gpu?.run(inputs, limit);
    return { ...(fromGpu ?? (await this.#cpu.run(inputs, limit))), gpu: !!fromGpu };
  }

  end() {
    this.#gpu?.end();
    this.#cpu.end();
  }
}
