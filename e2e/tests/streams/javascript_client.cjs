// JavaScript's Kubernetes client. The Pod `box` serves /tmp over HTTP on port 8000.

const assert = require("node:assert/strict");
const { once } = require("node:events");
const { PassThrough, Readable } = require("node:stream");
const { setTimeout: sleep } = require("node:timers/promises");

async function main() {
  const k8s = await import(require.resolve("@kubernetes/client-node"));
  const config = new k8s.KubeConfig();
  config.loadFromDefault();

  function collect() {
    const stream = new PassThrough();
    const chunks = [];
    stream.on("data", (chunk) => chunks.push(chunk));
    return { stream, text: () => Buffer.concat(chunks).toString() };
  }

  // Runs a script until its WebSocket has closed.
  async function run(script, input = null) {
    const output = collect();
    let status;
    const socket = await new k8s.Exec(config).exec(
      "default", "box", "main", ["sh", "-c", script], output.stream, null, input, false,
      (received) => (status = received),
    );
    await once(socket, "close");
    return { output: output.text().trim(), status };
  }

  async function awaitOutput(script, expected) {
    const deadline = Date.now() + 60_000;
    for (let output; (output = (await run(script)).output) !== expected; await sleep(100)) {
      assert(Date.now() < deadline, `${script}: ${output} instead of ${expected}`);
    }
  }

  const forward = (port, output, input) =>
    new k8s.PortForward(config).portForward("default", "box", [port], output, null, input);

  const { output, status } = await run("echo out; exit 4");
  assert.deepEqual([output, status.details.causes[0].message], ["out", "4"]);

  // At the end of its input, the client half-closes with protocol v5, and otherwise closes.
  // `true` keeps the shell's output open, without which containerd closes the input.
  await run("wc -c >/tmp/copied; true", Readable.from([Buffer.alloc(3_000_000)]));
  await awaitOutput("cat /tmp/copied", "3000000");

  // The response is read until the WebSocket closes.
  const page = collect();
  const request = new PassThrough();
  request.write("GET /index.html HTTP/1.0\r\n\r\n");
  await once(await forward(8000, page.stream, request), "close");
  assert.match(page.text(), /\r\n\r\nhello\n$/);

  await run("nc -l -p 7000 -e sh -c 'wc -c >/tmp/forwarded' </dev/null >/dev/null 2>&1 &");
  await awaitOutput("netstat -ltn | grep -c :7000", "1");
  await forward(7000, collect().stream, Readable.from([Buffer.alloc(3_000_000)]));
  await awaitOutput("cat /tmp/forwarded", "3000000");
}

main();
