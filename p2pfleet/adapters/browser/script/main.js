// The tab from Start to Stop: it obeys the node, and says what it is doing.
import { join } from "./bundle.js";
import { Connection } from "./connection.js";
import { describe } from "./device.js";
import { Engine, download } from "./engine.js";
import { Job } from "./job.js";
import { holdLock, keepScreenOn, watchBattery } from "./power.js";
import { dropCode, remember, secret } from "./secret.js";
import * as view from "./view.js";

const RETRY_MS = 3000;
const IDLE_TICKS = 3;
// A phone locks as soon as it may, so the screen stays on across a short gap between units or jobs.
const AWAKE_TICKS = 30;
// The smallest module with a SIMD instruction.
const SIMD = Uint8Array.of(0, 97, 115, 109, 1, 0, 0, 0, 1, 5, 1, 96, 0, 1, 123, 3, 2, 1, 0, 10, 10, 1, 8, 0, 65, 0, 253, 15, 253, 98, 11);

/** @type {Session | null} */
let session = null;

/** @param {number} memory The most bytes that a job may use. */
export function start(memory) {
  if (globalThis.WebAssembly?.validate(SIMD)) session ??= new Session(memory);
  else view.status("Cannot start", "This browser lacks WebAssembly with SIMD. Try a newer one.");
}

class Session {
  #stopping = new AbortController();
  #ticker = new Worker(new URL("ticker.js", import.meta.url), { type: "module" });
  #connection;
  /** @type {Job | null} */ #job = null;
  /** @type {Engine | null} */ #solver = null;
  /** @type {[string, string] | null} Each of these three is a reason why the tab does not compute. */
  #offline = ["Connecting", ""];
  #preparing = "Downloading the program.";
  #onBattery = true;
  #activity = "";
  #idleTicks = 0;
  #ticksSinceWork = Infinity;
  #shown = { state: "", text: "" };
  #updateScreen;

  /** @param {number} memory */
  constructor(memory) {
    const { build, download: agreed, visitor } = document.body.dataset;
    const { signal } = this.#stopping;
    this.#connection = new Connection({
      hello: () => ({ build, memory, download: Number(agreed), secret: secret(), ready: this.#ready }),
      order: (order, payload) => this.#obey(order, payload),
      progress: (share) => this.#act(`Downloading the model: ${Math.floor(100 * share)} %`),
      lost: () => this.#lost(),
    });
    this.#ticker.onmessage = () => this.#tick();
    this.#ticker.onerror = () => this.#stop("Stopped", "The script could not be loaded. Reload the page.");
    view.part("stop").onclick = () => this.#stop("Stopped", "Thank you. Nothing is computed now.");
    view.running(true);
    holdLock(signal);
    // An owner's device stays awake, since it is there to wait for work.
    this.#updateScreen = keepScreenOn(signal, () => !this.#onBattery && (!visitor || !!this.#solver || this.#ticksSinceWork < AWAKE_TICKS));
    watchBattery(signal, (paused) => {
      this.#onBattery = paused;
      if (paused) this.#drop();
      this.#beat();
    });
    this.#prepare();
    this.#tick();
  }

  get #ready() {
    return !this.#preparing && !this.#onBattery;
  }

  async #prepare() {
    try {
      await download("wasm", this.#stopping.signal);
      this.#preparing = "";
    } catch (error) {
      this.#preparing = `${/** @type {Error} */ (error).message.trim().replace(/\.?$/, ".")} Trying again.`;
      if (!this.#stopping.signal.aborted) setTimeout(() => this.#prepare(), RETRY_MS);
    }
    this.#beat();
  }

  #tick() {
    if (this.#stopping.signal.aborted) return;
    this.#idleTicks++;
    this.#ticksSinceWork++;
    this.#connection.tick();
    this.#beat();
  }

  #beat() {
    this.#connection.send({ type: "beat", ready: this.#ready });
    this.#render();
  }

  /**
   * @param {Order} order
   * @param {Bytes[]} payload
   */
  #obey(order, payload) {
    switch (order.type) {
      case "welcome":
        this.#offline = null;
        break;
      case "full":
        this.#offline = ["Waiting", "There is no room for more tabs, in all or from your network. Trying again."];
        break;
      case "refused":
        if (!dropCode()) this.#stop("Not accepted", order.text);
        break;
      case "remember":
        remember(order.secret);
        view.newKey();
        break;
      case "show":
        this.#shown = order;
        break;
      case "figures":
        view.figures(order);
        break;
      case "drop":
        if (order.reason) this.#report(order.reason);
        this.#drop();
        break;
      case "solve":
        this.#solve(order);
        break;
      case "adapter":
        Promise.resolve(navigator.gpu?.requestAdapter())
          .catch(() => null)
          .then((adapter) => this.#connection.send({ type: "adapter", id: order.id, ...describe(adapter) }));
        break;
      case "weights":
        this.#answer(order.id, "Loading the model", async (job) => {
          await job.addWeights(order.offset, payload);
          return [{ type: "missing" }];
        });
        break;
      case "load":
        this.#drop();
        this.#job = new Job(order);
      // falls through
      case "model":
        this.#answer(order.id, "Loading the model", async (job) => {
          const loaded = await job.load(order.type === "model" ? payload : undefined);
          return [loaded ? { type: "loaded" } : this.#missing(job)];
        });
        break;
      case "run":
        this.#answer(order.id, "Computing", async (job) => {
          const all = join(payload);
          let at = 0;
          const inputs = order.sizes.map((size) => all.subarray(at, (at += size)));
          const { outputs, us, gpu, gpu_refusal, threads } = await job.run(inputs, order.limit);
          view.contributed(us, gpu, threads);
          view.problem("");
          return [{ type: "done", sizes: outputs.map((output) => output.length), us, gpu, gpu_refusal }, join(outputs)];
        });
    }
    this.#render();
  }

  /**
   * Ask for the rest of a job's model, unless that would exceed what the visitor has agreed to.
   * @param {Job} job
   */
  #missing(job) {
    const { download: agreed, visitor } = document.body.dataset;
    const { have, received } = this.#connection.downloaded();
    if (visitor && received + job.terms.size - have > Number(agreed)) throw new Error("downloading its model again would exceed the agreed size");
    return { type: "missing", have };
  }

  /**
   * Answer a request with the result of `step`, unless its job was dropped meanwhile.
   * @param {number} id
   * @param {string} activity
   * @param {(job: Job) => Promise<[object, Bytes?]>} step
   */
  async #answer(id, activity, step) {
    const job = this.#job;
    if (!job) return;
    this.#act(activity);
    /** @type {[object, Bytes?]} */
    const [reply, payload] = await step(job).catch((error) => [{ type: "failed", reason: String(error?.message).replace(/[^ -~]/g, " ").slice(0, 300) }]);
    if (job !== this.#job) return;
    this.#connection.send({ ...reply, id }, payload);
    this.#idleTicks = 0;
  }

  /** @param {Extract<Order, {type: "solve"}>} order */
  async #solve(order) {
    this.#solver?.end();
    const solver = (this.#solver = new Engine());
    const reply = await solver.call("solve", order).then(
      (k) => ({ type: "solved", k }),
      () => ({ type: "failed", reason: "the puzzle was not solved" }),
    );
    solver.end();
    if (solver !== this.#solver) return;
    this.#solver = null;
    this.#connection.send({ ...reply, id: order.id });
  }

  /** @param {string} activity */
  #act(activity) {
    [this.#activity, this.#idleTicks] = [activity, -Infinity];
    this.#render();
  }

  /** @param {string} reason */
  #report(reason) {
    if (this.#job) view.problem(`“${this.#job.terms.name}” could not be computed here: ${reason.replace(/\.$/, "")}.`);
  }

  #drop() {
    this.#job?.end();
    this.#job = null;
  }

  #lost() {
    this.#drop();
    this.#solver?.end();
    [this.#solver, this.#shown] = [null, { state: "", text: "" }];
    if (this.#offline?.[0] !== "Waiting") this.#offline = ["Reconnecting", "The node cannot be reached. Trying again."];
    this.#render();
  }

  /**
   * @param {string} state
   * @param {string} detail
   */
  #stop(state, detail) {
    this.#stopping.abort();
    this.#ticker.terminate();
    this.#connection.close();
    this.#lost();
    session = null;
    view.running(false);
    view.status(state, detail);
  }

  #render() {
    if (this.#stopping.signal.aborted) return;
    const working = this.#job && this.#idleTicks < IDLE_TICKS ? this.#job : null;
    if (working) this.#ticksSinceWork = 0;
    this.#updateScreen();
    if (this.#offline) view.status(...this.#offline);
    else if (this.#preparing) view.status("Preparing", this.#preparing);
    else if (this.#solver) view.status("Preparing", "Making a key for this tab.");
    else if (this.#onBattery) view.status("Paused", "This device runs on its battery. Plug it in, or clear “Pause on battery”.");
    else if (working) view.status(this.#activity, working.terms.name);
    else view.status(this.#shown.state || "Waiting for work", this.#shown.text || "The tab computes as soon as there is a job for it.");
  }
}
