/** Connections to the agent. `participant/sdk/protocol.md` specifies what they carry. */

import { createHmac, randomBytes, timingSafeEqual } from 'node:crypto';
import { readFileSync } from 'node:fs';
import net from 'node:net';
import { join } from 'node:path';
import { setTimeout as sleep } from 'node:timers/promises';
import tls from 'node:tls';
import {
  AgentLostError,
  type Failure,
  fromReply,
  inDoubtFromReply,
  RetryableError,
  UsageError,
} from './errors.ts';
import { type Address, parseAddresses, variable } from './settings.ts';
import { standIn } from './stand-in.ts';

const version = 6;
const defaultAddress = 'unix:///run/synod/agent.sock';
const maxIdleChannels = 32;

/** For connecting, and for a request that the agent answers from memory. */
export const timeoutMs = 5_000;

/** The agent replies to `next` and `await_commit` after 5 s at the latest. */
export const pollTimeoutMs = 10_000;
export const reconnectDelayMs = 250;

/** How long `begin` and `retry` are repeated while no agent can serve them. */
export const outageLimitMs = 10_000;

const defaultLockTimeoutMs = 5_000;

/** Node.js cannot exit while a TCP connection is being opened, so a request in the background gives up early. */
const backgroundTimeoutMs = 1_000;

const newline = 0x0a;

export type Request = { op: string } & Record<string, unknown>;

export abstract class Channel {
  /** Whether it can serve another scope. */
  abstract readonly isOpen: boolean;

  /** Returns the reply, even if it is an error. Each of its `messages` has its `body`. */
  abstract exchange<T>(request: Request, waitMs: number): Promise<T & Partial<Failure>>;

  abstract close(): void;

  /** Interrupts the current or the next wait for a job. An `end` that asks for that job is still sent. */
  abstract stopPolling(): void;

  async request<T>(request: Request, waitMs: number): Promise<T> {
    const reply = await this.exchange<T>(request, waitMs);
    if (reply.error === 'in_doubt' && request.op === 'barrier') throw inDoubtFromReply(reply as Failure);
    if (reply.error) throw fromReply(reply as Failure);
    return reply;
  }
}

interface Reply {
  seq?: unknown;
  error?: unknown;
  messages?: { body_bytes: number; body?: Buffer }[];
}

/** Splits the agent's output into replies, each of which is a line and then the bodies of its messages. */
class ReplyBuffer {
  #chunks: Buffer[] = [];
  #size = 0;
  /** A line that has been taken from the chunks, and may still lack its bodies. */
  #line: Reply | undefined;

  add(chunk: Buffer): void {
    this.#chunks.push(chunk);
    this.#size += chunk.length;
  }

  hasReply(): boolean {
    if (!this.#line && this.#chunks.some((chunk) => chunk.includes(newline))) {
      this.#line = parseReply(this.#takeBytes(this.#joinChunks().indexOf(newline) + 1).toString());
    }
    if (!this.#line) return false;
    return this.#size >= (this.#line.messages ?? []).reduce((sum, message) => sum + message.body_bytes, 0);
  }

  takeReply(): Reply | undefined {
    if (!this.hasReply()) return undefined;
    const reply = this.#line;
    this.#line = undefined;
    for (const message of reply?.messages ?? []) message.body = this.#takeBytes(message.body_bytes);
    return reply;
  }

  #takeBytes(length: number): Buffer {
    const bytes = this.#joinChunks();
    this.#size -= length;
    this.#chunks = this.#size > 0 ? [bytes.subarray(length)] : [];
    return bytes.subarray(0, length);
  }

  #joinChunks(): Buffer {
    const [first, second] = this.#chunks;
    const joined = first && !second ? first : Buffer.concat(this.#chunks);
    this.#chunks = [joined];
    return joined;
  }
}

class SocketChannel extends Channel {
  readonly #socket: net.Socket;
  readonly #isBackground: boolean;
  #received = new ReplyBuffer();
  #seq = 0;
  #isPolling = false;
  #mayPoll = true;
  /** Resumes the request that is waiting for its reply. */
  #wake: (() => void) | undefined;
  #lost: AgentLostError | undefined;
  /** The agent takes one request at a time. */
  #previous: Promise<unknown> = Promise.resolve();

  constructor(socket: net.Socket, isBackground: boolean) {
    super();
    this.#socket = socket.setNoDelay().unref();
    this.#isBackground = isBackground;
    socket.on('data', (chunk: Buffer) => {
      this.#received.add(chunk);
      if (this.#received.hasReply()) this.#wake?.();
    });
    socket.on('error', (error) => this.close(error.message));
    socket.on('close', () => this.close('the agent closed it'));
  }

  get isOpen(): boolean {
    return !this.#lost;
  }

  exchange<T>(request: Request, waitMs: number): Promise<T & Partial<Failure>> {
    const reply = this.#previous.then(() =>
      this.#send(request, this.#isBackground ? backgroundTimeoutMs : waitMs),
    );
    this.#previous = reply.catch(() => {});
    return reply as Promise<T & Partial<Failure>>;
  }

  close(reason = 'the scope has ended'): void {
    this.#lost ??= new AgentLostError(`lost the connection to the agent: ${reason}`);
    this.#socket.destroy();
    this.#wake?.();
  }

  stopPolling(): void {
    this.#mayPoll = false;
    if (this.#isPolling) this.close('the worker is stopping');
  }

  async #send(request: Request, waitMs: number): Promise<object> {
    const line = `${JSON.stringify({ ...request, seq: this.#seq + 1 })}\n`;
    this.#seq++;
    // An agent that shuts down sends its last reply in advance.
    if (this.#received.hasReply()) this.close('the agent replied before the request');
    if (this.isOpen) {
      // The timer also keeps the process alive.
      const timer = setTimeout(() => this.close(`no reply within ${Math.round(waitMs)} ms`), waitMs);
      if (this.#isBackground) timer.unref();
      this.#isPolling = request.op === 'next' || request.next === true;
      await new Promise<void>((resolve) => {
        this.#wake = resolve;
        this.#socket.write(line);
        if (!this.#mayPoll) this.stopPolling();
      });
      this.#isPolling = false;
      clearTimeout(timer);
    }
    return this.#takeReply();
  }

  #takeReply(): object {
    const reply = this.#received.takeReply();
    if (!reply) throw this.#lost;
    if (reply.seq === this.#seq) return reply;
    this.#received = new ReplyBuffer();
    this.close(`request ${this.#seq} got a reply with the number ${reply.seq}`);
    throw this.#lost;
  }
}

/** A line that is not a JSON object counts as a reply without a number. */
function parseReply(line: string): Reply {
  try {
    return Object(JSON.parse(line));
  } catch {
    return {};
  }
}

export interface AgentOptions {
  /** One or more URLs, separated by commas. Defaults to `SYNOD_AGENT`, which is read at each connection. */
  address?: string;
  /** For a `tls://` address. Defaults to the files in `SYNOD_TLS_DIR`. */
  tls?: tls.ConnectionOptions;
  /** Returns the current W3C trace context, for example with OpenTelemetry's `propagation.inject`. */
  traceHeaders?: () => Record<string, string>;
  /** Gets the errors that no caller does: of workers, hooks and `node:http` handlers. Defaults to the console. */
  onError?: (error: unknown) => void;
}

/** A pool of channels to one agent, or to any of several. */
export class Agent {
  readonly traceHeaders: () => Record<string, string>;
  readonly onError: (error: unknown) => void;
  /** The latest that an agent has reported. */
  lockTimeoutMs = defaultLockTimeoutMs;
  readonly #options: AgentOptions;
  readonly #isBackground: boolean;
  readonly #idle: Channel[] = [];
  /** Selects the address to try first. */
  #failureCount = 0;
  #loadedTls: tls.SecureContext | undefined;

  constructor(options: AgentOptions, isBackground = false) {
    this.#options = options;
    this.#isBackground = isBackground;
    this.traceHeaders = options.traceHeaders ?? (() => ({}));
    this.onError = options.onError ?? ((error) => console.error('synod:', error));
  }

  get address(): string {
    return this.#options.address || (variable('SYNOD_AGENT') ?? defaultAddress);
  }

  /** Returns another pool for the current address, whose requests do not keep the process alive. */
  forBackground(): Agent {
    return new Agent({ address: this.address, tls: this.#options.tls }, true);
  }

  /** Sends a request that is safe to repeat, and returns its channel for the rest of the scope. */
  async open<T>(request: Request, waitMs: number): Promise<[Channel, T]> {
    const replacement = standIn()?.connect(this);
    if (replacement) return [replacement, await replacement.request<T>(request, waitMs)];
    let idle = this.#idle.pop();
    while (idle && !idle.isOpen) idle = this.#idle.pop();
    const channel = idle ?? (await this.#connect());
    try {
      const reply = await channel.request<T & { lock_timeout_ms?: number }>(request, waitMs);
      this.lockTimeoutMs = reply.lock_timeout_ms ?? this.lockTimeoutMs;
      return [channel, reply];
    } catch (error) {
      channel.close();
      if (!(error instanceof AgentLostError)) throw error;
      this.#failureCount++;
      this.close();
      if (!idle) throw error;
      return this.open(request, waitMs);
    }
  }

  release(channel: Channel): void {
    if (channel.isOpen && this.#idle.length < maxIdleChannels) this.#idle.push(channel);
    else channel.close();
  }

  close(): void {
    for (const channel of this.#idle.splice(0)) channel.close();
  }

  async #connect(): Promise<Channel> {
    const setting = this.#options.address ? 'the option `address`' : 'SYNOD_AGENT';
    const addresses = parseAddresses(this.address, setting);
    const first = this.#failureCount;
    const problems: string[] = [];
    for (let number = first; number < first + addresses.length; number++) {
      const address = addresses[number % addresses.length] as Address;
      const channel = new SocketChannel(this.#dial(address), this.#isBackground);
      try {
        await handshake(channel, address.scheme === 'tcp' ? address.token : '');
        this.#failureCount = number;
        return channel;
      } catch (error) {
        channel.close();
        if (!(error instanceof AgentLostError)) throw error;
        const target = address.scheme === 'unix' ? address.path : `${address.host}:${address.port}`;
        problems.push(`${target}: ${error.message}`);
      }
    }
    throw new AgentLostError(
      `cannot reach the agent; check SYNOD_AGENT (${problems.join('; ')}); see ` +
        'https://synod.example/blob/main/coordinator/docs/develop/running.md#connecting-to-the-agent',
    );
  }

  #dial(address: Address): net.Socket {
    if (address.scheme === 'unix') return net.connect(address.path);
    const target = { host: address.host, port: address.port };
    if (address.scheme === 'tcp') return net.connect(target);
    return tls.connect({ ...target, ...(this.#options.tls ?? this.#reloadTls()) });
  }

  #reloadTls(): tls.ConnectionOptions {
    try {
      this.#loadedTls = tls.createSecureContext(readTls());
    } catch (error) {
      // A renewal may have replaced only some of the files so far.
      if (!this.#loadedTls) throw error;
    }
    return { secureContext: this.#loadedTls };
  }
}

/** Repeats a request to the agent, with exponential backoff, while its error is retryable. */
export async function repeat<T>(send: () => Promise<T>, limitMs: number, signal?: AbortSignal): Promise<T> {
  const endsAt = performance.now() + limitMs;
  for (let boundMs = 20; ; boundMs = Math.min(2 * boundMs, 1_000)) {
    signal?.throwIfAborted();
    try {
      return await send();
    } catch (error) {
      const delayMs = Math.random() * boundMs;
      if (!(error instanceof RetryableError) || performance.now() + delayMs >= endsAt) throw error;
      await sleep(delayMs, 0, { signal });
    }
  }
}

async function handshake(channel: Channel, token: string): Promise<void> {
  const nonce = randomBytes(16).toString('hex');
  const hello = await channel.request<{ nonce?: string }>({ op: 'hello', version, nonce }, timeoutMs);
  if (!token) return;
  const proof = (side: string) =>
    createHmac('sha256', token).update(`${side}:${nonce}:${hello.nonce}`).digest();
  const request = { op: 'authenticate', proof: proof('sdk').toString('hex') };
  const given = Buffer.from(
    String((await channel.request<{ proof?: string }>(request, timeoutMs)).proof),
    'hex',
  );
  if (given.length !== 32 || !timingSafeEqual(given, proof('agent'))) {
    throw new UsageError("the process at the agent's address does not know the token");
  }
}

function readTls(): tls.ConnectionOptions {
  const directory = variable('SYNOD_TLS_DIR');
  if (!directory) throw new UsageError('a tls:// address needs SYNOD_TLS_DIR, or the option `tls`');
  const read = (name: string) => readFileSync(join(directory, name));
  return { ca: read('ca.crt'), cert: read('tls.crt'), key: read('tls.key') };
}
