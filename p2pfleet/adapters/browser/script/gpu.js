// Use the GPU for a job only while it agrees with WebAssembly and is faster.
import { agree } from "./compare.js";
import { Engine } from "./engine.js";
import * as view from "./view.js";

/** Tests use the software adapter, which is slower. Its results are compared all the same. */
const FORCED = new URLSearchParams(location.hash.slice(1)).get("gpu") === "force";
const GAP_ITEMS = 16;
const CHECK_SHARE = 0.1;
const SLOWER_MAX = 3;
const WRONG = "it gave a wrong result";

let erred = false;

/** Whether the GPU may be tried on a job. */
export const mayTry = (/** @type {Load} */ job) => !erred && !!job.tolerances && !!navigator.gpu;

export class Gpu {
  /** Why the job has no copy on the GPU any more. */
  refusal = erred ? WRONG : "";
  /** @type {Engine | null} */ #engine;
  /** @type {"untried" | "trying" | "used" | "dropped"} */ #state = "untried";
  #gap = 1;
  #untilCheck = 0;
  #slower = 0;
  #cpuUs = 0;
  #job;
  #model;
  #cpu;

  /**
   * @param {Load} job
   * @param {Blob} model
   * @param {Engine} cpu It has loaded the model.
   * @param {Engine | null} engine One that has been given the model's separate weights.
   */
  constructor(job, model, cpu, engine) {
    this.#engine = engine;
    this.#job = job;
    this.#model = model;
    this.#cpu = cpu;
  }

  /**
   * Return checked results, or null if the processor has to compute these items.
   * The first item is the sample; the processor goes on with the job during that trial.
   * @param {Bytes[]} inputs
   * @param {number} limit
   */
  async run(inputs, limit) {
    if (!mayTry(this.#job)) return null;
    if (!view.checkbox("gpu").checked) {
      if (this.#engine) this.end();
      return null;
    }
    if (this.#state === "untried") {
      this.#state = "trying";
      const trial = this.#try(inputs[0], limit).catch((error) => this.#drop(`it failed (${error.message})`));
      if (FORCED) await trial;
    }
    if (this.#state !== "used" || !this.#engine) return null;
    const patienceMs = FORCED ? 2 ** 30 : 5000 + (inputs.length * this.#cpuUs) / 500;
    const timer = setTimeout(() => this.#drop("it did not answer"), patienceMs);
    try {
      const results = await this.#engine.run(inputs, limit).finally(() => clearTimeout(timer));
      this.#untilCheck -= results.outputs.length;
      if (this.#untilCheck <= 0) {
        const index = Math.floor(Math.random() * results.outputs.length);
        await this.#check(inputs[index], results.outputs[index], results.us[index], limit);
        if (this.#slower >= SLOWER_MAX) this.#drop("it is slower than the processor");
      }
      return this.#state === "used" ? results : null;
    } catch (error) {
      this.#drop(`it failed (${/** @type {Error} */ (error).message})`);
      return null;
    }
  }

  end() {
    this.#state = "dropped";
    this.#engine?.end();
  }

  /**
   * @param {Bytes} sample
   * @param {number} limit
   */
  async #try(sample, limit) {
    const adapter = await navigator.gpu.requestAdapter();
    if (!adapter || (adapter.info?.isFallbackAdapter && !FORCED)) return this.#drop("the browser offers no real one");
    if (this.#state !== "trying") return;
    const engine = (this.#engine ??= new Engine());
    if (!(await engine.load("webgpu", this.#job, this.#model))) return this.#drop("the model cannot be read");
    // The first round compiles shaders and warms up WebAssembly, so only the second's times count.
    for (let round = 0; round < 2; round++) {
      const { outputs, us } = await engine.run([sample], limit);
      this.#slower = 0;
      await this.#check(sample, outputs[0], us[0], limit);
    }
    if (this.#slower) this.#drop("it is slower than the processor");
    if (this.#state !== "trying") return;
    [this.#state, this.#gap, this.#untilCheck] = ["used", 1, 0];
    view.gpuNote("");
  }

  /**
   * Compute an item again on the processor. The gap until the next check doubles, until checks
   * take a small share of the time.
   * @param {Bytes} input
   * @param {Bytes} output
   * @param {number} gpuUs
   * @param {number} limit
   */
  async #check(input, output, gpuUs, limit) {
    const { outputs, us } = await this.#cpu.run([input], limit);
    if (!agree(outputs[0], output, this.#job.tolerances ?? [])) {
      erred = true;
      this.#drop(WRONG);
    }
    this.#cpuUs = us[0];
    this.#slower = gpuUs < us[0] || FORCED ? 0 : this.#slower + 1;
    const affordable = Math.max(GAP_ITEMS, us[0] / Math.max(1, gpuUs) / CHECK_SHARE);
    this.#untilCheck = this.#gap = Math.min(2 * this.#gap, affordable);
  }

  /** @param {string} reason */
  #drop(reason) {
    if (this.#state !== "dropped") {
      this.refusal = reason.replace(/[^ -~]/g, " ").slice(0, 200);
      view.gpuNote(`The GPU is not used: ${this.refusal}.`);
    }
    this.end();
  }
}
