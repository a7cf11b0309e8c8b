// Runs `oidc-provider` over HTTPS. The file in the last argument holds its settings, and is read for each request.
import { generateKeyPairSync } from "node:crypto";
import { readFileSync } from "node:fs";
import { createServer } from "node:https";

const readSettings = () => JSON.parse(readFileSync(process.argv.at(-1), "utf8"));
const { library, port, certificate, key } = readSettings();
const { default: Provider } = await import(library);

function createHandler(kid) {
  const { privateKey } = generateKeyPairSync("rsa", { modulusLength: 2048 });
  return new Provider(`https://127.0.0.1:${port}`, {
    jwks: { keys: [{ ...privateKey.export({ format: "jwk" }), kid }] },
    clients: [
      { client_id: "vm", client_secret: "platform", grant_types: ["client_credentials"], response_types: [] },
      {
        client_id: "cli",
        application_type: "native",
        token_endpoint_auth_method: "none",
        grant_types: ["authorization_code", "urn:ietf:params:oauth:grant-type:device_code"],
        redirect_uris: ["http://127.0.0.1/callback"],
      },
    ],
    claims: { email: ["email"], groups: ["groups"] },
    conformIdTokenClaims: false,
    findAccount: (_, sub) => ({
      accountId: sub,
      claims: () => ({ sub, email: `${sub}@example.com`, groups: readSettings().groups[sub] }),
    }),
    extraTokenClaims: (context) => ({ cloud: { project: context.get("project"), instance: context.get("instance") } }),
    features: {
      clientCredentials: { enabled: true },
      deviceFlow: { enabled: true },
      resourceIndicators: { getResourceServerInfo: (_, audience) => ({ audience, scope: "", accessTokenFormat: "jwt" }) },
    },
  }).callback();
}

const handlers = {};
createServer({ cert: readFileSync(certificate), key: readFileSync(key) }, (request, response) => {
  const { kid, keys_down } = readSettings();
  if (request.url === "/jwks" && keys_down) {
    return response.writeHead(503).end();
  }
  // Like a cloud, this endpoint vouches for a machine that has no secret.
  if (request.url === "/platform") {
    request.url = "/token";
    request.headers.authorization = `Basic ${btoa("vm:platform")}`;
  }
  (handlers[kid] ??= createHandler(kid))(request, response);
}).listen(port, "127.0.0.1");
