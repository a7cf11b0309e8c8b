// What a page does in Chromium. See `Client` in target.py.

const otherOrigin = location.origin.replace("//", "//api.");
const streams = {};

function buildBytes(size) {
  const bytes = new Uint8Array(size);
  for (let index = 0; index < size; index++) bytes[index] = index % 251;
  return bytes;
}

// A page without TLS has no `crypto.subtle`.
function summarize(bytes) {
  if (bytes.length < 100) return String.fromCharCode(...bytes);
  let sum = 0;
  for (let index = 0; index < bytes.length; index++) sum = (Math.imul(sum, 31) + bytes[index]) | 0;
  return `${bytes.length} bytes, checksum ${sum}`;
}

async function request(url, options) {
  const response = await fetch(url, options);
  const bytes = new Uint8Array(await response.arrayBuffer());
  const isJson = String.fromCharCode(bytes[0], bytes[1]) === '{"';
  const body = isJson ? JSON.parse(new TextDecoder().decode(bytes)) : summarize(bytes);
  return { status: response.status, headers: Object.fromEntries(response.headers), body };
}

function putAcrossOrigins(path, token) {
  const headers = token ? { authorization: `Bearer ${token}` } : {};
  return request(otherOrigin + path, { method: "PUT", credentials: "include", headers, body: "item" });
}

async function submitForm(action, enctype) {
  document.body.innerHTML = `<iframe name="result"></iframe>
    <form method="post" action="${action}" enctype="${enctype}" target="result" accept-charset="utf-8">
    <input name="text" value="café & tea"><input name="file" type="file"></form>`;
  const [frame, form] = document.body.children;
  const selection = new DataTransfer();
  selection.items.add(new File([buildBytes(100000)], "photo.jpg"));
  form.file.files = selection.files;
  await new Promise((resolve) => {
    frame.onload = resolve;
    form.submit();
  });
  return JSON.parse(frame.contentDocument.body.textContent);
}

function openSocket(mode) {
  return new WebSocket(`${location.origin.replace("http", "ws")}/socket/${mode}`, ["other", "chat"]);
}

function echoBySocket(messages) {
  return new Promise((resolve, reject) => {
    const socket = openSocket("echo");
    const received = [];
    socket.binaryType = "arraybuffer";
    socket.onopen = () => messages.forEach((message) => socket.send(message));
    socket.onmessage = ({ data }) => {
      received.push(typeof data === "string" ? data : summarize(new Uint8Array(data)));
      if (received.length === messages.length) socket.close(4001, "done");
    };
    socket.onerror = () => reject("the WebSocket failed");
    socket.onclose = ({ code, reason, wasClean }) =>
      resolve({ protocol: socket.protocol, received, code, reason, wasClean });
  });
}

// Each response has one event, so the second follows a reconnection.
function readTwoEvents() {
  const source = new EventSource("/events");
  const received = [];
  return new Promise((resolve, reject) => {
    source.onmessage = ({ data }) => received.push(data) === 2 && resolve({ received });
    source.onerror = () => source.readyState === EventSource.CLOSED && reject("the EventSource failed");
  }).finally(() => source.close());
}

async function abortDownload() {
  const reader = (await fetch("/download/1000000")).body.getReader();
  await reader.read();
  await reader.cancel();
  return request("/after-abort");
}

function buildGrpcWebRequest(format, message) {
  const frame = new Uint8Array(5 + message.length);
  new DataView(frame.buffer).setUint32(1, message.length);
  frame.set(typeof message === "string" ? new TextEncoder().encode(message) : message, 5);
  const type = format === "text" ? "application/grpc-web-text" : "application/grpc-web+proto";
  const body = format === "text" ? btoa(Array.from(frame, (byte) => String.fromCharCode(byte)).join("")) : frame;
  return { method: "POST", headers: { "content-type": type, accept: type, "x-grpc-web": "1", "test-a": "b" }, body };
}

// Yields each frame as soon as it is complete. Base64 may have padding after any group of four characters.
async function* readGrpcWebFrames(response, format) {
  let [text, bytes] = ["", []];
  for await (const chunk of response.body) {
    if (format === "text") {
      text += new TextDecoder().decode(chunk);
      for (const group of text.match(/.{4}/g) ?? []) bytes.push(...Array.from(atob(group), (c) => c.charCodeAt(0)));
      text = text.slice(text.length - (text.length % 4));
    } else {
      bytes = bytes.concat(Array.from(chunk));
    }
    while (bytes.length >= 5) {
      const end = 5 + bytes.slice(1, 5).reduce((size, byte) => size * 256 + byte);
      if (bytes.length < end) break;
      yield { isTrailers: bytes[0] === 0x80, payload: bytes.splice(0, end).slice(5) };
    }
  }
  if (text || bytes.length) throw `status ${response.status} with an incomplete frame`;
}

// Cancels the call after `messagesMax` messages.
async function callGrpcWeb(format, method, message, messagesMax = Infinity) {
  const response = await fetch(`/test.Shop/${method}`, buildGrpcWebRequest(format, message));
  if (!response.ok) throw `status ${response.status}`;
  // A response without messages may have its status in the headers.
  const trailers = Object.fromEntries([...response.headers].filter(([name]) => /^grpc-(status|message)/.test(name)));
  const messages = [];
  for await (const { isTrailers, payload } of readGrpcWebFrames(response, format)) {
    if (isTrailers) {
      for (const [, name, value] of String.fromCharCode(...payload).matchAll(/(.+?): ?(.*)\r\n/g)) trailers[name] = value;
    } else if (messages.push(summarize(payload)) === messagesMax) break;
  }
  // `+proto` is the default.
  const type = response.headers.get("content-type")?.replace("+proto", "");
  return { type, metadata: response.headers.get("test-a"), messages, trailers };
}

function buildGrpcWebCases() {
  const build = (format) => ({
    [`${format} call`]: () => callGrpcWeb(format, "Echo", "hello"),
    [`${format} empty message`]: () => callGrpcWeb(format, "Echo", ""),
    [`${format} large message`]: () => callGrpcWeb(format, "Echo", buildBytes(200001)),
    [`${format} error`]: () => callGrpcWeb(format, "Fail", ""),
    [`${format} error after messages`]: () => callGrpcWeb(format, "Fail", "a bb ccc"),
    [`${format} unknown method`]: () => callGrpcWeb(format, "Unknown", ""),
    [`${format} canceled stream`]: () => callGrpcWeb(format, "Hang", "page", 1),
    [`${format} cancellation at the server`]: () => callGrpcWeb(format, "AwaitEnd", "page"),
  });
  return { ...build("binary"), ...build("text") };
}

function buildCases(bodyBytes) {
  return {
    login: () => request("/login"),
    GET: () => request("/cart/café?item=a b&list[]={1|2}"),
    HEAD: () => request("/download/1000", { method: "HEAD" }),
    DELETE: () => request("/cart", { method: "DELETE" }),
    "empty POST": () => request("/cart", { method: "POST" }),
    "no content": () => request("/status/204"),
    "not modified": () => request("/status/304"),
    "server error": () => request("/status/500"),
    "redirected POST": () => request("/status/307", { method: "POST", body: "item" }),
    gzip: () => request("/gzip"),
    parallel: () => Promise.all(Array.from({ length: 20 }, (_, size) => request(`/download/${1000 * size}`))),
    form: () => submitForm("/form", "application/x-www-form-urlencoded"),
    "redirected form with a file": () => submitForm("/status/307", "multipart/form-data"),
    "CORS login": () => request(`${otherOrigin}/login`, { credentials: "include" }),
    "CORS with credentials": () => putAcrossOrigins("/cors", "token"),
    "CORS refused": () => putAcrossOrigins("/cart").catch((error) => ({ refusal: error.name })),
    WebSocket: () => echoBySocket(["café", "", buildBytes(1000000)]),
    events: readTwoEvents,
    upload: () => request("/upload", { method: "POST", body: new Blob([buildBytes(bodyBytes)]) }),
    download: () => request(`/download/${bodyBytes}`),
    "aborted download": abortDownload,
    "binary gRPC-Web to an HTTP backend": () => request("/echo", buildGrpcWebRequest("binary", "hello")),
    "text gRPC-Web to an HTTP backend": () => request("/echo", buildGrpcWebRequest("text", "hello")),
  };
}

async function runCases(cases) {
  const results = {};
  for (const [name, run] of Object.entries(cases)) results[name] = await run().catch((error) => ({ error: `${error}` }));
  return results;
}

// `read` calls its argument for each message, and returns whether the stream was complete.
async function trackStream(name, read) {
  const stream = (streams[name] = { state: "open", received: 0 });
  stream.state = (await read(() => stream.received++).catch(() => false)) ? "complete" : "cut";
}

function openStreams() {
  trackStream("WebSocket", (count) => {
    const socket = openSocket("feed");
    socket.onmessage = count;
    return new Promise((resolve) => (socket.onclose = ({ code }) => resolve(code === 1000)));
  });
  trackStream("events", (count) => {
    const source = new EventSource("/feed/events");
    return new Promise((resolve) => {
      source.onmessage = ({ data }) => (data === "last" ? resolve(true) : count());
      source.onerror = () => resolve(false);
    }).finally(() => source.close());
  });
  trackStream("download", async (count) => {
    const response = await fetch("/feed/download");
    for await (const _ of response.body) count();
    return response.ok;
  });
  trackStream("gRPC-Web", async (count) => {
    const response = await fetch("/test.Shop/Feed", buildGrpcWebRequest("text", ""));
    for await (const { isTrailers, payload } of readGrpcWebFrames(response, "text")) {
      if (isTrailers) return /grpc-status: ?0\r/.test(String.fromCharCode(...payload));
      count();
    }
  });
}
