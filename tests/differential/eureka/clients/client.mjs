// The Spring application's counterpart with eureka-js-client. Arguments: the library, Eureka's port and its own.
import { createServer } from "node:http";
import { createRequire } from "node:module";

const [library, eurekaPort, port] = process.argv.slice(2);
const { Eureka } = createRequire(import.meta.url)(library);
const client = new Eureka({
  eureka: { host: "127.0.0.1", port: eurekaPort, heartbeatInterval: 500, registryFetchInterval: 500, fetchMetadata: false },
  instance: {
    app: "orders",
    vipAddress: "orders",
    hostName: "localhost",
    ipAddr: "127.0.0.1",
    port: { $: Number(port), "@enabled": true },
    dataCenterInfo: { name: "MyOwn" },
  },
});

async function respond(path) {
  if (path === "/services") {
    return Object.keys(client.cache.app).sort().join(" ").toLowerCase();
  }
  const [instance] = client.getInstancesByVipAddress(path.replace("/call/", ""));
  return (await fetch(`http://${instance.hostName}:${instance.port.$}/`)).text();
}

const server = createServer(async (request, response) => response.end(await respond(request.url).catch(String)));
server.listen(port, "127.0.0.1", () => client.start());
process.on("SIGTERM", () => client.stop(() => process.exit()));
