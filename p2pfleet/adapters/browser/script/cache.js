// Models by their hash, in IndexedDB, which plain http has too. Any failure is a cache miss.

const MODELS_MAX = 8;
const BYTES_MAX = 2 ** 30;
/** The node's own browser stores nothing: the node has the models, within its disk quota. */
const OWN = new URLSearchParams(location.hash.slice(1)).has("own");

/** @typedef {{hash: string, model: Blob}} Entry */

/** @type {Entry | undefined} The last model stays at hand where the browser stores nothing. */
let last;

/**
 * @template T
 * @param {IDBRequest<T>} request
 * @returns {Promise<T>}
 */
const resultOf = (request) =>
  new Promise((resolve, reject) => {
    request.onsuccess = () => resolve(request.result);
    request.onerror = () => reject(request.error);
  });

/**
 * Run one transaction on the models, and on the times of their last use.
 * @template T
 * @param {(models: IDBObjectStore, uses: IDBObjectStore) => Promise<T>} use
 */
async function transact(use) {
  if (OWN) return undefined;
  try {
    const opening = indexedDB.open("p2pfleet models", 1);
    opening.onupgradeneeded = () => ["models", "uses"].map((name) => opening.result.createObjectStore(name));
    const database = await resultOf(opening);
    const transaction = database.transaction(["models", "uses"], "readwrite");
    database.close();
    return await use(transaction.objectStore("models"), transaction.objectStore("uses"));
  } catch {
    return undefined;
  }
}

/**
 * @param {string} hash
 * @returns {Promise<Blob | undefined>}
 */
export async function find(hash) {
  return last?.hash === hash ? last.model : transact((models) => resultOf(models.get(hash)));
}

/**
 * Store a model or note its use, and remove those that were not used for longest.
 * @param {string} hash
 * @param {Blob} model
 * @param {boolean} fresh It was just downloaded, and replaces any damaged copy.
 */
export function keep(hash, model, fresh) {
  last = { hash, model };
  return transact(async (models, uses) => {
    uses.put({ hash, size: model.size, at: Date.now() }, hash);
    const all = (await resultOf(uses.getAll())).sort((a, b) => b.at - a.at);
    let bytes = 0;
    all.forEach((one, rank) => {
      if ((bytes += one.size) > BYTES_MAX || rank >= MODELS_MAX) [models, uses].map((store) => store.delete(one.hash));
      else if (fresh && one.hash === hash) models.put(model, hash);
    });
  });
}
