// Restrict the WebGPU device that the engine creates, and notice its failures, which are silent.

/** With subgroups, the engine's attention has been wrong on several adapters. */
const WITHHELD = /subgroup/;
const STORAGE = 0x80;
/** @type {GPUErrorFilter[]} */
const ERRORS = ["out-of-memory", "internal", "validation"];

/** @type {GPUDevice} */
export let device;
let failure = "";

/** @param {GPUAdapter | null | undefined} adapter */
export function describe(adapter) {
  if (!adapter) return { name: "", software: false };
  const { vendor, architecture, description, isFallbackAdapter } = adapter.info ?? {};
  const name = [vendor, architecture, description].join(" ").replace(/[^!-~]+/g, " ").slice(0, 200).trim();
  return { name: name || "unnamed", software: !!isFallbackAdapter || /swiftshader|llvmpipe|\bwarp\b/i.test(name) };
}

/** Apply a job's terms to the device that this Worker will request. The engine has no options for them. */
export function restrict(/** @type {Load} */ job) {
  const request = GPUAdapter.prototype.requestDevice;
  GPUAdapter.prototype.requestDevice = async function (wanted = {}) {
    if (job.adapter && describe(this).name !== job.adapter) failure = "the GPU is not the one that was probed";
    const allowed = (/** @type {string} */ name) => !WITHHELD.test(name) && !(job.decoder && name === "shader-f16");
    const requiredFeatures = [...(wanted.requiredFeatures ?? [])].filter(allowed);
    device = await request.call(this, { ...wanted, requiredFeatures }).catch((error) => {
      failure ||= `the GPU cannot be opened: ${error.message}`;
      throw error;
    });
    device.lost.then(() => (failure ||= "the GPU was lost"));
    limitBuffers(job.gpu_memory);
    watch();
    return device;
  };
}

/** Throw if anything has failed on the device so far. Its results would be stale values or zeros. */
export async function confirm() {
  if (device && !failure) {
    const scopes = ERRORS.map(() => device.popErrorScope());
    watch();
    const errors = await Promise.all([...scopes, device.queue.onSubmittedWorkDone()]).catch(() => null);
    const error = errors?.reverse().find(Boolean);
    if (!errors) failure ||= "the GPU was lost";
    if (error) failure ||= error instanceof GPUOutOfMemoryError ? "the GPU has too little memory" : `the GPU failed: ${error.message}`;
  }
  if (failure) throw new Error(failure);
}

function watch() {
  for (const kind of ERRORS) device.pushErrorScope(kind);
}

function limitBuffers(/** @type {number} */ room) {
  const create = device.createBuffer.bind(device);
  device.createBuffer = (wanted) => {
    let size = wanted.usage & STORAGE ? wanted.size : 0; // the others only carry data to or from these
    if (size > room) throw new Error((failure ||= "it needs more memory on the GPU than it is given"));
    room -= size;
    const buffer = create(wanted);
    buffer.destroy = () => {
      [room, size] = [room + size, 0];
      GPUBuffer.prototype.destroy.call(buffer);
    };
    return buffer;
  };
}
