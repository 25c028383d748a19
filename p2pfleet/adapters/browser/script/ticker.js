// A Worker's timer keeps its pace in a hidden page, and stops when the page is frozen.
setInterval(() => postMessage(null), 1000);

export {};
