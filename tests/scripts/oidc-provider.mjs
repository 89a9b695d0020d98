// Runs the npm package oidc-provider for the login tests. Any user name and password are accepted.
// Each start generates a new signing key.
//
//   node oidc-provider.mjs NPM_PREFIX ISSUER REDIRECT_URL RS256|ES256
import { generateKeyPairSync } from 'node:crypto';

const [prefix, issuer, redirectUrl, algorithm] = process.argv.slice(2);
const { default: Provider } = await import(`${prefix}/node_modules/oidc-provider/lib/index.js`);
const { privateKey } = algorithm === 'RS256'
  ? generateKeyPairSync('rsa', { modulusLength: 2048 })
  : generateKeyPairSync('ec', { namedCurve: 'P-256' });

const provider = new Provider(issuer, {
  clients: [{
    client_id: 'novacron',
    client_secret: 'test-secret',
    redirect_uris: [redirectUrl],
    grant_types: ['authorization_code', 'urn:ietf:params:oauth:grant-type:device_code'],
    id_token_signed_response_alg: algorithm,
  }],
  jwks: { keys: [privateKey.export({ format: 'jwk' })] },
  pkce: { required: () => true },
  features: { deviceFlow: { enabled: true } },
  claims: { openid: ['sub'], profile: ['preferred_username', 'groups'] },
  // Send the profile from the UserInfo endpoint with RS256, and in the ID token with ES256.
  conformIdTokenClaims: algorithm === 'RS256',
  findAccount: (_, sub) => ({
    accountId: sub,
    claims: () => ({ sub, preferred_username: sub, groups: sub === 'ann' ? ['ops'] : [] }),
  }),
});
const { hostname, port } = new URL(issuer);
provider.listen(Number(port), hostname);
