// A mock identity provider on 127.0.0.1, and sample tokens in the formats that real providers document.

import { createHmac, generateKeyPairSync, sign } from "node:crypto";
import { once } from "node:events";
import { createServer } from "node:http";

/** @typedef {Record<string, unknown>} Json */

/** @param {Json} header @param {Json} claims @param {(signed: Buffer) => Buffer} signature */
function jwt(header, claims, signature) {
  const now = Math.floor(Date.now() / 1000);
  const parts = [{ typ: "JWT", ...header }, { iat: now, exp: now + 3600, ...claims }];
  const signed = parts.map((it) => Buffer.from(JSON.stringify(it)).toString("base64url")).join(".");
  return `${signed}.${signature(Buffer.from(signed)).toString("base64url")}`;
}

/** @param {string} kid @param {"RS256" | "ES256" | "EdDSA"} [alg] */
export function newKey(kid, alg = "ES256") {
  const pair = {
    RS256: () => generateKeyPairSync("rsa", { modulusLength: 2048 }),
    ES256: () => generateKeyPairSync("ec", { namedCurve: "P-256" }),
    EdDSA: () => generateKeyPairSync("ed25519"),
  }[alg]();
  const signature = (/** @type {Buffer} */ signed) => sign(alg === "EdDSA" ? null : "sha256", signed, { key: pair.privateKey, dsaEncoding: "ieee-p1363" });
  return {
    jwk: { ...pair.publicKey.export({ format: "jwk" }), kid, alg, use: "sig" },
    /** @param {Json} claims @param {Json} [header] */
    token: (claims, header) => jwt({ alg, kid, ...header }, claims, signature),
  };
}

/** @param {string} secret @param {Json} claims */
export function tokenOfSecret(secret, claims) {
  return jwt({ alg: "HS256", kid: "legacy" }, claims, (signed) => createHmac("sha256", secret).update(signed).digest());
}

/**
 * Serves keys at a path, and returns the origin.
 *
 * @param {import("node:test").TestContext} t
 * @param {string} path
 * @param {() => Json[] | Promise<Json[]>} keys
 */
export async function serveKeys(t, path, keys) {
  const server = createServer(async ({ url }, response) => {
    response.writeHead(url === path ? 200 : 404, { connection: "close" }).end(JSON.stringify({ keys: await keys() }));
  }).listen(0, "127.0.0.1");
  t.after(() => server.close().closeAllConnections());
  await once(server, "listening");
  return `http://127.0.0.1:${/** @type {import("node:net").AddressInfo} */ (server.address()).port}`;
}

const UUID = "5b0c7a52-8d1e-4f36-9a47-c2e8d3f61b90";
const ENTRA = { sub: "Xq3_mT-9vKc", oid: UUID, tid: "TENANT_ID", nbf: 1, scp: "logs", groups: [UUID] };
const ENTRA_KEY = { alg: undefined, x5t: "dGh1bWI", x5c: ["Y2VydA=="], cloud_instance_name: "microsoftonline.com" };

/**
 * For each provider: the path of its keys, extra fields of each key, a token, variants of that token, and the prefixes
 * of its user's teams. Words in capitals are the manual's placeholders.
 *
 * @type {Record<string, { path: string, key?: Json, header?: Json, claims: Json, variants?: Json[], teams: string[] }>}
 */
export const PROVIDERS = {
  Auth0: {
    path: "/.well-known/jwks.json",
    key: { x5t: "dGh1bWI", x5c: ["Y2VydA=="] },
    claims: {
      iss: "https://DOMAIN/", sub: "auth0|64f1", aud: ["API_IDENTIFIER", "https://DOMAIN/userinfo"], azp: "spa", scope: "openid",
      org_id: "org_7Hq", "https://app.example/meta": { team: "red" },
    },
    variants: [{ aud: "API_IDENTIFIER", azp: undefined, client_id: "spa" }],
    teams: ["team/org_7Hq", "team/red"],
  },
  "Better Auth": {
    path: "/api/auth/jwks",
    key: { alg: "EdDSA", use: undefined },
    header: { typ: undefined },
    claims: { iss: "https://HOST", aud: "https://HOST", sub: "Zk3vQ", id: "Zk3vQ", emailVerified: false, teams: ["red"] },
    teams: ["team/red"],
  },
  Clerk: {
    path: "/.well-known/jwks.json",
    header: { cat: "cl_B7d4" },
    claims: {
      iss: "https://FRONTEND_API", sub: "user_2x", azp: "https://APP_HOST", sid: "sess_2y", nbf: 1, fva: [7, -1], v: 2, sts: "active",
      o: { id: "org_2z", rol: "admin", slg: "red" },
    },
    variants: [{ azp: undefined, aud: "https://APP_HOST" }, { sts: undefined }],
    teams: ["team/org_2z"],
  },
  Cognito: {
    path: "/POOL_ID/.well-known/jwks.json",
    header: { typ: undefined },
    claims: {
      iss: "https://cognito-idp.REGION.amazonaws.com/POOL_ID", sub: UUID, client_id: "CLIENT_ID", token_use: "access", version: 2,
      "cognito:groups": ["red", "blue"],
    },
    variants: [{ token_use: "id", client_id: undefined, aud: "CLIENT_ID" }],
    teams: ["team/red", "team/blue"],
  },
  "Cognito, newer issuer": {
    path: "/POOL_ID/.well-known/jwks.json",
    claims: { iss: "https://issuer-cognito-idp.REGION.amazonaws.com/POOL_ID", sub: UUID, client_id: "CLIENT_ID", "cognito:groups": ["red"] },
    teams: ["team/red"],
  },
  "Entra v1": {
    path: "/TENANT_ID/discovery/keys",
    key: ENTRA_KEY,
    header: { x5t: "dGh1bWI" },
    claims: { ...ENTRA, iss: "https://sts.windows.net/TENANT_ID/", aud: "api://CLIENT_ID", appid: "spa", ver: "1.0" },
    variants: [{ aud: "CLIENT_ID" }],
    teams: [`team/${UUID}`],
  },
  "Entra v2": {
    path: "/TENANT_ID/discovery/v2.0/keys",
    key: { ...ENTRA_KEY, issuer: "https://login.microsoftonline.com/TENANT_ID/v2.0" },
    claims: { ...ENTRA, iss: "https://login.microsoftonline.com/TENANT_ID/v2.0", aud: "CLIENT_ID", azp: "spa", ver: "2.0" },
    teams: [`team/${UUID}`],
  },
  Firebase: {
    path: "/service_accounts/v1/jwk/securetoken@system.gserviceaccount.com",
    claims: {
      iss: "https://securetoken.google.com/PROJECT_ID", aud: "PROJECT_ID", sub: "kT4w", user_id: "kT4w", auth_time: 1,
      firebase: { identities: {}, sign_in_provider: "password" }, teams: ["red"],
    },
    teams: ["team/red"],
  },
  Keycloak: {
    path: "/realms/REALM/protocol/openid-connect/certs",
    key: { x5c: ["Y2VydA=="], "x5t#S256": "dGh1bWI" },
    claims: {
      iss: "https://HOST/realms/REALM", aud: "account", azp: "CLIENT_ID", sub: UUID, typ: "Bearer",
      realm_access: { roles: ["offline_access"] }, groups: ["/red", "/blue/leads"], organization: { acme: { id: UUID } },
    },
    variants: [{ aud: undefined }, { aud: ["CLIENT_ID", "account"], organization: ["acme"] }],
    teams: ["team/red", "team/blue/leads", "org/acme"],
  },
  Supabase: {
    path: "/auth/v1/.well-known/jwks.json",
    key: { alg: "ES256", key_ops: ["verify"], ext: true },
    claims: {
      iss: "https://PROJECT.supabase.co/auth/v1", aud: "authenticated", sub: UUID, role: "authenticated", aal: "aal1", phone: "",
      app_metadata: { provider: "email", teams: ["red"] }, user_metadata: { teams: ["other"] }, is_anonymous: false,
    },
    teams: ["team/red"],
  },
};
