// Runs scripts: in the page's own WebAssembly if it has any, and otherwise on the lab's server.
const [, MODULE, NOTICES] = $('module').textContent.match(/^(.*)\n?([^]*)/);
// The runs with and without a rule each have a worker, so they take no longer than one.
const workers = [];
const workerFor = off => workers[off ? 1 : 0];

// Returns the run of a script, without the rule `off` if there is one.
async function execute(text, off, signal) {
  if (!MODULE) return askServer(text, signal);

  const answer = askWorker({ text, rule: off?.number ?? 0 }, signal);
  const instance = workerFor(off).instance = {};
  const next = JSON.parse(await answer);
  instance.events = next.events;
  for (const name in next.rules) next.rules[name] = codeOfRules[name] ?? null;
  return next;
}

// A worker keeps the servers of its latest run.
const isAlive = ({ off, events }) => workerFor(off)?.instance.events === events;

// Continues a run that is alive with commands that follow this many lines of its script. Returns what is new.
async function proceed({ off }, linesBefore, text) {
  return JSON.parse(await askWorker({ text: `${linesBefore}\n${text}`, rule: off?.number ?? 0, goesOn: true }));
}

async function askServer(text, signal) {
  const response = await fetch(`/run/${encodeURIComponent(text.toWellFormed())}`, { signal })
    .catch(error => { throw new Error(`The lab does not answer: ${error.message}. Is it still running?`); });
  if (!response.ok) throw new Error(`The lab refuses this script: ${response.status} ${response.statusText}.`);
  return response.json();
}

function askWorker(job, signal) {
  const n = job.rule ? 1 : 0;
  const packed = workers[n] ? undefined : MODULE;
  const worker = workers[n] ??= new Worker(URL.createObjectURL(new Blob([`(${serveRuns})()`], { type: 'text/javascript' })));
  const { port1, port2 } = new MessageChannel();

  return new Promise((resolve, reject) => {
    const fail = why => {
      workers.splice(0).forEach(each => each.terminate());
      reject(new Error(`The script could not run: ${why}`));
    };
    port1.onmessage = ({ data }) => data.run ? resolve(data.run) : fail(data.error);
    worker.onerror = () => fail('this browser starts no worker.');
    signal?.addEventListener('abort', fail);
    worker.postMessage({ ...job, packed }, [port2]);
  }).finally(() => port1.close());
}

// The code of the worker. Each run gets a new instance of the program `recording`, whose operating system is below.
function serveRuns() {
  let compiled, program, input, printed;

  onmessage = async ({ data: { text, rule, packed, goesOn }, ports: [port] }) => {
    let trap;
    try {
      compiled ??= unpack(packed).then(WebAssembly.compile);
      const module = await compiled;
      [input, printed] = [new TextEncoder().encode(text), { 1: [], 2: [] }];
      // `_start` only works once, and calls this function.
      if (goesOn) program.__main_void(); else start(module, `RAFTKV_MUTANT=${rule}`);
    } catch (error) {
      trap = error.message;
    }

    // After a failed assertion, the program prints its run before it traps.
    const [run, complaint] = [1, 2].map(file => printed?.[file].join('') ?? '');
    port.postMessage(run.endsWith('\n') ? { run } : { error: complaint.split('\n')[0] || trap });
  };

  function unpack(base64) {
    const text = atob(base64);
    const bytes = new Uint8Array(text.length).map((_, n) => text.charCodeAt(n));
    return new Response(new Response(bytes).body.pipeThrough(new DecompressionStream('gzip'))).arrayBuffer();
  }

  function start(module, variable) {
    const environment = new TextEncoder().encode(`${variable}\0`);
    const decoder = new TextDecoder();
    const bytes = (at, count) => new Uint8Array(program.memory.buffer, at, count);
    const words = (at, count) => new Uint32Array(program.memory.buffer, at, count);
    const put = (at, ...values) => words(at, values.length).set(values);

    // The calls of WASI. A read or write may be short, so they only use the first of their buffers.
    const calls = {
      fd_read(_file, buffers, _count, result) {
        const [at, length] = words(buffers, 2);
        bytes(at, length).set(input.subarray(0, length));
        put(result, Math.min(length, input.length));
        input = input.subarray(length);
      },
      fd_write(file, buffers, _count, result) {
        const [at, length] = words(buffers, 2);
        printed[file].push(decoder.decode(bytes(at, length), { stream: true }));
        put(result, length);
      },
      environ_sizes_get(count, size) { put(count, 1); put(size, environment.length); },
      environ_get(list, at) { put(list, at); bytes(at, environment.length).set(environment); },
      random_get(at, length) { crypto.getRandomValues(bytes(at, length)); },
      // Simulated stores only read the real clock for their statistics.
      clock_time_get(_clock, _precision, at) { put(at, 0, 0); },
    };
    const NOT_SUPPORTED = 52;
    const system = new Proxy(calls, { get: (known, name) => known[name] ?? (() => NOT_SUPPORTED) });

    program = new WebAssembly.Instance(module, { wasi_snapshot_preview1: system }).exports;
    program._start();
  }
}
