/** Synod's variables, and the agent's addresses. See `participant/sdk/addresses.json`. */

import { unescape as percentDecode } from 'node:querystring';
import { UsageError } from './errors.ts';

const maxPort = 65_535;

// A URL parser would misread a token with a slash or a colon.
const unixAddress = /^unix:\/\/(\/.+)$/i;
const networkAddress = /^(?:tcp:\/\/(.+)@|tls:\/\/)(?:\[([^\s\]]+)\]|([^\s/:@]+)):(\d{1,5})\/?$/i;

export type Address =
  | { scheme: 'unix'; path: string }
  | { scheme: 'tcp'; host: string; port: number; token: string }
  | { scheme: 'tls'; host: string; port: number };

/** An empty variable counts as unset. An env file's byte order mark ends up in the name of its first variable. */
export function variable(name: string): string | undefined {
  return clean(process.env[name] || process.env[`\ufeff${name}`] || '') || undefined;
}

/** Parses a list. An error names the setting, and omits the value, which may have a token. */
export function parseAddresses(list: string, setting: string): Address[] {
  const subject = `the agent's address in ${setting}`;
  if (/[?#]/.test(list)) throw new UsageError(`${subject} takes no parameters; for TLS, use tls://HOST:PORT`);
  const addresses = list.split(',').map(clean).filter(Boolean).map(parseAddress);
  if (addresses.length > 0 && addresses.every((address) => address !== undefined)) return addresses;
  throw new UsageError(`${subject} must be unix:///PATH, tcp://TOKEN@HOST:PORT or tls://HOST:PORT`);
}

function parseAddress(text: string): Address | undefined {
  const path = unixAddress.exec(text)?.[1];
  if (path) return { scheme: 'unix', path: percentDecode(path) };
  const [, token, ipv6, name, digits] = networkAddress.exec(text) ?? [];
  const [host, port] = [ipv6 ?? name, Number(digits)];
  if (!host || port === 0 || port > maxPort) return undefined;
  return token ? { scheme: 'tcp', host, port, token: percentDecode(token) } : { scheme: 'tls', host, port };
}

/** Removes what a file can leave in a value: byte order marks, line endings, and surrounding whitespace. */
function clean(value: string): string {
  return value.replace(/[\ufeff\r\n]/g, '').trim();
}
