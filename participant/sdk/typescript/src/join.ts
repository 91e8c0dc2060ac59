/** Joins an incoming call in `node:http`, and so in Express. */

import { type IncomingMessage, type ServerResponse, STATUS_CODES } from 'node:http';
import { type Agent, timeoutMs } from './agent.ts';
import { AbortedError, type Failure, fromReply, SynodError } from './errors.ts';
import { type Opening, Scope } from './scope.ts';
import { Transaction } from './transaction.ts';

/** Rejects with the handler's error if the framework should report it. Nothing has been sent then. */
export async function join(
  agent: Agent,
  request: IncomingMessage,
  response: ServerResponse,
  handler: (txn: Transaction) => unknown,
): Promise<void> {
  const { traceparent, tracestate, 'synod-context-bin': context } = request.headers;
  const headers = { traceparent, tracestate, 'synod-context-bin': context, ...agent.traceHeaders() };
  // A service to which the handler passed it on would join too, and its vote would be lost.
  delete request.headers['synod-context-bin'];
  const caller = new AbortController();
  response.once(
    'close',
    () => response.writableFinished || caller.abort(new AbortedError('the caller disconnected')),
  );
  let scope: Scope;
  try {
    const [channel, opening] = await agent.open<Opening>(
      { op: 'join', method: request.method, headers },
      timeoutMs,
    );
    scope = new Scope(agent, channel, 'callee', opening);
  } catch (error) {
    if (!(error instanceof SynodError)) throw error;
    return sendProblem(response, error);
  }

  const held = hold(response);
  const succeeded = () => held.status >= 200 && held.status < 300;
  const work = async () => void (await Promise.all([handler(new Transaction(scope)), held.ended]));
  const thrown = await scope.run(work, caller.signal, succeeded).catch((error: unknown) => ({ error }));
  const failure = thrown ?? (succeeded() ? undefined : { error: new SynodError(`status ${held.status}`) });
  const reply = await scope.end(failure).catch((error: SynodError) => {
    return { error: 'retry', status: error.status, message: error.message, headers: {} };
  });
  const calls = held.release();
  for (const [name, value] of Object.entries<string>(reply.headers ?? {})) response.setHeader(name, value);
  if (reply.error && (thrown ? reply.status !== 500 : !failure)) {
    sendProblem(response, fromReply(reply as Failure));
    // A handler that was aborted may still respond.
    for (const name of [...sending, ...changingHeaders]) Object.assign(response, { [name]: () => response });
  } else if (thrown) {
    response.statusCode = 500;
    throw thrown.error;
  } else {
    response.statusCode = held.status;
    for (const call of calls) call();
  }
}

const sending = ['writeHead', 'flushHeaders', 'write', 'end'] as const;
const changingHeaders = ['writeHead', 'setHeader', 'setHeaders', 'appendHeader', 'removeHeader'] as const;

/** Collects what is written to a response, until `release`. As usual, the first write fixes its status and headers. */
function hold(response: ServerResponse) {
  const { promise: ended, resolve } = Promise.withResolvers<void>();
  const calls: (() => void)[] = [];
  const originals = Object.fromEntries(
    [...sending, ...changingHeaders].map((name) => [name, response[name]]),
  );
  const pretend = (name: string) =>
    Object.defineProperty(response, name, { value: true, configurable: true });
  const release = () => {
    Object.assign(response, originals);
    for (const name of ['headersSent', 'writableEnded']) Reflect.deleteProperty(response, name);
    return calls;
  };
  const held = { ended, release, status: 0 };
  const reject = () => {
    const error = new Error('Cannot set headers after they are sent to the client');
    throw Object.assign(error, { code: 'ERR_HTTP_HEADERS_SENT' });
  };
  for (const name of sending) {
    const method = response[name];
    const defer = (...args: unknown[]) => {
      if (response.writableEnded) return response;
      held.status ||= name === 'writeHead' ? Number(args[0]) : response.statusCode;
      calls.push(() => Reflect.apply(method, response, args));
      for (const changing of changingHeaders) Object.assign(response, { [changing]: reject });
      pretend('headersSent');
      if (name === 'end') resolve(void pretend('writableEnded'));
      return name === 'write' || response;
    };
    Object.assign(response, { [name]: defer });
  }
  return held;
}

/** Responds with a problem detail (RFC 9457). */
export function sendProblem(response: ServerResponse, { status, message }: SynodError): void {
  for (const name of response.getHeaderNames())
    if (/^(content-|etag$)/.test(name)) response.removeHeader(name);
  response.writeHead(status, STATUS_CODES[status], { 'content-type': 'application/problem+json' });
  response.end(JSON.stringify({ title: STATUS_CODES[status], status, detail: message }));
}
