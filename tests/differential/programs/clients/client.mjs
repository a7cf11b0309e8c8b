// Node's `fetch` and `http2`. The argument is "fetch" or "http2".
import { createHash } from "node:crypto";
import { once } from "node:events";
import http2 from "node:http2";

const origin = `http://${process.env.ADDRESS}`;

async function show(path, options) {
  const response = await fetch(origin + path, options);
  console.log(response.status, response.statusText, response.headers.get("set-cookie"), await response.text());
}

async function useFetch() {
  await show("/a|b?q={x}&y=é");
  await show("/json", { method: "PATCH", body: "{}", headers: { "X-Empty": "", "x-Mixed": "é" } });
  await show("/stream", { method: "POST", body: new Blob(["x".repeat(300000)]).stream(), duplex: "half" });
  await show("/empty", { method: "POST" });
  await show("/status/307", { method: "PUT", body: "again" });
  await show("/head", { method: "HEAD" });
}

async function useHttp2() {
  const session = http2.connect(origin);
  const get = async (path) => {
    const stream = session.request({ ":path": path });
    const [headers] = await once(stream, "response");
    const hash = createHash("sha256");
    for await (const chunk of stream) hash.update(chunk);
    return `${headers[":status"]} ${headers.etag} ${hash.digest("hex")}`;
  };
  const paths = ["/large", "/missing", ...Array(150).fill("/text.txt")];
  console.log([...new Set(await Promise.all(paths.map(get)))].join("\n"));
  session.close();
}

await (process.argv[2] === "fetch" ? useFetch() : useHttp2());
