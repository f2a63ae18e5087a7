// An OpenID provider (oidc-provider) for tests. Arguments: port, certificate, key.
// Each line of standard input is a command as a JSON array; its result is printed as a line that starts with "= ".
const { generateKeyPairSync, randomUUID } = require('crypto');
const fs = require('fs');
const https = require('https');
const readline = require('readline');

const [port, cert, key] = process.argv.slice(2);
const RESOURCE = 'urn:postgres';
const KINDS = {
  RS256: ['rsa', { modulusLength: 2048 }],
  ES256: ['ec', { namedCurve: 'P-256' }],
  ES384: ['ec', { namedCurve: 'P-384' }],
  ES512: ['ec', { namedCurve: 'P-521' }],
  EdDSA: ['ed25519', {}],
};
const requests = {};
let Provider, provider, fault;
const held = [];
let wanted = {};

function newKey([type, options]) {
  const [publicKeyEncoding, privateKeyEncoding] = [{ format: 'jwk' }, { format: 'jwk' }];
  return { ...generateKeyPairSync(type, { ...options, publicKeyEncoding, privateKeyEncoding }).privateKey, kid: randomUUID() };
}

function resourceServer() {
  const { format = 'jwt', alg = 'RS256', audience = 'postgres' } = wanted;
  const sign = alg === 'HS256' ? { alg, key: Buffer.alloc(32, 1) } : { alg };
  return { audience, scope: 'pg', accessTokenFormat: format, jwt: { sign } };
}

async function grant() {
  const created = new provider.Grant({ accountId: 'ann', clientId: 'psql' });
  created.addOIDCScope('openid pg');
  created.addResourceScope(RESOURCE, 'pg');
  return { accountId: 'ann', grantId: await created.save() };
}

// Does what the user would do in the browser.
async function approveDevice(ctx, next) {
  await next();
  if (ctx.body?.device_code) {
    const code = await provider.DeviceCode.find(ctx.body.device_code);
    await Object.assign(code, await grant(), { scope: code.params.scope, resource: RESOURCE }).save();
  }
}

const commands = {
  // Replaces all keys.
  rotate() {
    const client = { response_types: [], redirect_uris: [], grant_types: ['urn:ietf:params:oauth:grant-type:device_code'] };
    provider = new Provider(`https://127.0.0.1:${port}`, {
      jwks: { keys: Object.values(KINDS).map(newKey) },
      clients: [
        { ...client, client_id: 'psql', token_endpoint_auth_method: 'none' },
        { ...client, client_id: 'pgbalancer', client_secret: 'a+b:c%' },
      ],
      features: {
        deviceFlow: { enabled: true },
        introspection: { enabled: true, allowedPolicy: () => true },
        resourceIndicators: { defaultResource: () => RESOURCE, useGrantedResource: () => true, getResourceServerInfo: resourceServer },
      },
      formats: {
        customizers: {
          jwt: (ctx, token, jwt) => Object.assign(jwt, { header: wanted.header, payload: { ...jwt.payload, ...wanted.claims } }),
        },
      },
    });
    provider.use(approveDevice);
  },
  async issue(properties) {
    wanted = properties;
    const { kind = 'AccessToken', scope = 'pg', audience } = wanted;
    const token = new provider[kind]({ ...(await grant()), client: await provider.Client.find('psql'), scope, expiresIn: 3600 });
    if (audience !== '') token.resourceServer = new provider.ResourceServer(RESOURCE, resourceServer());
    return token.save().finally(() => (wanted = {}));
  },
  revoke: async (token) => (await provider.AccessToken.find(token)).destroy(),
  requests: (path) => requests[path] ?? 0,
  fault(name) {
    fault = name;
    held.splice(0).forEach((exchange) => respond(...exchange));
  },
};

function respond(request, response) {
  if (fault === 'hang') return held.push([request, response]);
  // The error repeats the request, with its token.
  if (fault === 'error') return request.pipe(response.writeHead(500));
  if (fault === 'keys' && request.url === '/jwks') return response.end('{"keys": []}');
  if (fault === 'clock') response.setHeader('Date', new Date(Date.now() + 3600e3).toUTCString());
  provider.callback()(request, response);
}

async function main() {
  ({ Provider } = await import(require.resolve('oidc-provider')));
  commands.rotate();
  const server = https.createServer({ cert: fs.readFileSync(cert), key: fs.readFileSync(key) }, (request, response) => {
    requests[request.url] = commands.requests(request.url) + 1;
    respond(request, response);
  });
  server.keepAliveTimeout = 0;
  await new Promise((listens) => server.listen(port, '127.0.0.1', listens));
  for await (const line of readline.createInterface({ input: process.stdin })) {
    const [name, argument] = JSON.parse(line);
    console.log('=', JSON.stringify((await commands[name](argument)) ?? null));
  }
  process.exit();
}

main();
