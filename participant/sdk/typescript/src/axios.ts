/** The integration for axios, and so for `@nestjs/axios`. */

import type {
  AxiosAdapter,
  AxiosError,
  AxiosInstance,
  AxiosResponse,
  InternalAxiosRequestConfig,
} from 'axios';
import { type Call, type CallResponse, type Transaction, UsageError, votesHeader } from './index.ts';

/**
 * Returns the options that make a request of this axios instance a call of the transaction, like `txn.fetch`:
 * `axios.post(url, body, inTransaction(txn, axios))`. The instance's defaults and interceptors apply, and each request
 * that one of them repeats is another call.
 */
export function inTransaction<Adapter>(
  txn: Transaction,
  axios: { defaults: { adapter?: Adapter } },
): { adapter: Adapter } {
  if (typeof Object(axios).create !== 'function' || typeof Object(axios).postForm !== 'function') {
    throw new UsageError(
      "`inTransaction` takes an instance of axios 1, such as the `axiosRef` of Nest's HttpService",
    );
  }
  // The options that reach an adapter include the defaults, unless an interceptor has removed one.
  const transport: AxiosInstance = Object(axios).create();
  for (const name of Object.keys(transport.defaults)) {
    if (name !== 'adapter') Reflect.deleteProperty(transport.defaults, name);
  }

  const adapter: AxiosAdapter = async (config) => {
    const method = String(config.method).toUpperCase();
    // Operators can read the URL, so it must not have a password.
    const url = transport.getUri(config).replace(/\/\/[^/?#]*@/, '//');
    const result = await txn.call(method, url, (call) => send(transport, config, call));
    if ('isAxiosError' in result) throw result;
    return result;
  };
  return new CallOptions(txn, adapter as Adapter);
}

/** Detects `axios.post(url, inTransaction(txn, axios))`, which would send the options as a body, and no transaction. */
class CallOptions<Adapter> {
  readonly adapter: Adapter;
  readonly #txn: Transaction;

  constructor(txn: Transaction, adapter: Adapter) {
    this.#txn = txn;
    this.adapter = adapter;
  }

  toJSON(): never {
    const error = new UsageError(
      "the result of `inTransaction` was used as a request's body; pass it as the third argument of `post`, `put` or `patch`",
    );
    this.#txn.fail(error);
    throw error;
  }
}

/** If `validateStatus` rejects the response, the result is axios's error, so that the application can discard that. */
async function send(
  transport: AxiosInstance,
  config: InternalAxiosRequestConfig,
  call: Call,
): Promise<CallResponse<AxiosResponse | AxiosError>> {
  if (config.responseType === 'stream') {
    throw new UsageError(
      "a call ends only with its whole response; use the `responseType` 'arraybuffer' instead of 'stream'",
    );
  }
  // An error can also have a response whose body is incomplete.
  let isComplete = false;
  try {
    const response = await transport.request({
      ...config,
      adapter: transport.defaults.adapter,
      headers: config.headers.concat(call.headers),
      signal: config.signal ? AbortSignal.any([config.signal as AbortSignal, call.signal]) : call.signal,
      maxRedirects: 0,
      fetchOptions: { ...config.fetchOptions, redirect: 'manual' },
      transformRequest: [],
      transformResponse: [],
      validateStatus(status) {
        isComplete = true;
        return !config.validateStatus || config.validateStatus(status);
      },
    });
    return { response, ...takeVotes(response, config) };
  } catch (thrown) {
    const error: AxiosError = Object.assign(Object(thrown), { config });
    const received = error.response && takeVotes(error.response, config);
    if (!received || !isComplete) throw error;
    return { response: error, ...received };
  }
}

/** Removes the call's traces from its response, so that neither a retry nor a forwarded response reuses them. */
function takeVotes(response: AxiosResponse, config: InternalAxiosRequestConfig) {
  const votes = response.headers[votesHeader] as string | undefined;
  delete response.headers[votesHeader];
  response.config = config;
  return { status: response.status, votes };
}
