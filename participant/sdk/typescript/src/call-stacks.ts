/** Reads V8's stack traces, which continue through the async functions that await the running code. */

export type CallStack = readonly NodeJS.CallSite[];

/** Records the stack, and returns a function that reads it. V8 does most of the work only then. */
export function captureStack(limit: number): () => CallStack {
  const { stackTraceLimit } = Error;
  const trace: { stack?: CallStack } = {};
  Error.stackTraceLimit = limit;
  Error.captureStackTrace(trace, captureStack);
  Error.stackTraceLimit = stackTraceLimit;
  return () => {
    const { prepareStackTrace } = Error;
    Error.prepareStackTrace = (_error, frames) => frames;
    const { stack = [] } = trace;
    Error.prepareStackTrace = prepareStackTrace;
    return stack;
  };
}

export function currentStack(): CallStack {
  const read = captureStack(Infinity);
  return read();
}

/** Returns the functions that await the running code alone. One that awaits it in `Promise.all` has other work too. */
export function awaitingFrames(stack: CallStack): CallStack {
  const combinator = stack.findIndex((frame) => frame.getPromiseIndex() !== null);
  return stack.slice(0, combinator < 0 ? undefined : combinator).filter((frame) => frame.isAsync());
}

/** Returns whether a function appears in both stacks, at whichever of its lines. */
export function haveCommonFunction(first: CallStack, second: CallStack): boolean {
  const functions = new Set(first.map(functionOf));
  return second.some((frame) => functions.has(functionOf(frame)));
}

function functionOf(frame: NodeJS.CallSite): string {
  return `${frame.getFileName()}:${frame.getEnclosingLineNumber()}:${frame.getEnclosingColumnNumber()}`;
}
