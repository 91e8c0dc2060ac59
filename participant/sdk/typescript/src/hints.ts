/**
 * Reports the topics of published messages to the agent, so that its relay need not wait for the next poll. A hint is only
 * an optimization, so one that fails is dropped.
 */

import { setTimeout as sleep } from 'node:timers/promises';
import { Agent, timeoutMs } from './agent.ts';
import { surroundingScope, withoutScope } from './ambient.ts';

/** After a reply, topics are collected for this long, which limits the rate of requests. */
const collectionDelayMs = 5;
const pauseAfterFailureMs = 1_000;
const maxTopicsPerRequest = 256;

const clients = new Set<WeakRef<Agent>>();
const defaultClient = new Agent({});
/** By the agent's address. */
const destinations = new Map<string, Destination>();

/** Sends a client's agent the hints of publishes outside any scope, for as long as that client exists. */
export function addClient(agent: Agent): void {
  clients.add(new WeakRef(agent));
}

/** Queues a hint. This neither waits nor throws. */
export function sendHint(topics: string[], database: string | undefined): void {
  const scope = surroundingScope();
  for (const client of scope ? [scope.agent] : allClients()) {
    const { address } = client;
    const destination = destinations.get(address) ?? new Destination(client.forBackground());
    destinations.set(address, destination);
    destination.add(topics, database);
  }
}

/** Closes the connection that carries hints to a client's agent, once it is idle. A later hint opens another. */
export function closeHints(client: Agent): void {
  destinations.get(client.address)?.close();
  destinations.delete(client.address);
}

function allClients(): Agent[] {
  const found: Agent[] = [];
  for (const reference of clients) {
    const client = reference.deref();
    if (client) found.push(client);
    else clients.delete(reference);
  }
  return found.length > 0 ? found : [defaultClient];
}

class Destination {
  readonly #agent: Agent;
  /** The topics of each database. */
  #pending = new Map<string | undefined, Set<string>>();
  #isSending = false;
  #isClosed = false;

  constructor(agent: Agent) {
    this.#agent = agent;
  }

  add(topics: string[], database: string | undefined): void {
    for (const topic of topics) {
      this.#pending.set(database, (this.#pending.get(database) ?? new Set<string>()).add(topic));
    }
    if (!this.#isSending) void withoutScope(() => this.#run());
  }

  close(): void {
    this.#isClosed = true;
    this.#agent.close();
  }

  async #run(): Promise<void> {
    this.#isSending = true;
    while (this.#pending.size > 0) {
      try {
        await this.#sendPending();
        await sleep(collectionDelayMs, undefined, { ref: false });
      } catch {
        await sleep(pauseAfterFailureMs, undefined, { ref: false });
        this.#pending.clear();
      }
    }
    this.#isSending = false;
  }

  async #sendPending(): Promise<void> {
    const pending = this.#pending;
    this.#pending = new Map();
    for (const [database, [...remaining]] of pending) {
      while (remaining.length > 0) {
        const topics = remaining.splice(0, maxTopicsPerRequest);
        const [channel] = await this.#agent.open({ op: 'published', topics, database }, timeoutMs);
        if (this.#isClosed) channel.close();
        else this.#agent.release(channel);
      }
    }
  }
}
