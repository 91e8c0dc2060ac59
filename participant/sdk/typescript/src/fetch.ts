/** The integration for `fetch`. */

import type { Transaction } from './index.ts';

/** The response header that carries a callee's votes. */
export const votesHeader = 'synod-votes-bin';

export async function fetchIn(
  txn: Transaction,
  input: string | URL | Request,
  init?: RequestInit,
): Promise<Response> {
  const request = new Request(input, init);
  return txn.call(request.method, request.url, async (call) => {
    for (const [name, value] of Object.entries(call.headers)) request.headers.set(name, value);
    const signal = AbortSignal.any([request.signal, call.signal]);
    const received = await fetch(request, { redirect: 'manual', signal });
    const body = received.body && (await received.arrayBuffer());
    const { status, statusText } = received;
    // A handler that forwards this response must not forward the votes as its own.
    const headers = new Headers(received.headers);
    headers.delete(votesHeader);
    const response = new Response(body, { status, statusText, headers });
    return { response, status, votes: received.headers.get(votesHeader) };
  });
}
