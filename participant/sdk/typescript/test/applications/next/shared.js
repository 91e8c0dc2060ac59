import { Pool } from 'pg';
import { Synod } from 'synod-sdk';
import { register } from 'synod-sdk/pg';

// Next.js can evaluate this module once per bundle, and all of them use this pool.
globalThis.pool ??= register(new Pool({ connectionString: process.env.DATABASE_URL }));

export const { pool } = globalThis;
export const synod = new Synod();
