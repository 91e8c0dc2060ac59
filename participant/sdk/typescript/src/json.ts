import { isDeepStrictEqual } from 'node:util';
import { UsageError } from './errors.ts';

export type Json = null | boolean | number | string | readonly Json[] | { readonly [key: string]: Json };

/** Encodes a value that is read back much later, when it would be too late to fail. `undefined` becomes `null`. */
export function toJson(value: unknown): string {
  const text = JSON.stringify(value ?? null);
  if (text === undefined || !isDeepStrictEqual(JSON.parse(text), value ?? null)) {
    throw new UsageError(
      'the value would come back changed from JSON; avoid undefined, NaN, Date and classes',
    );
  }
  return text;
}
