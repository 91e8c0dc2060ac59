/** The versions that the adapter reports, by their names in the guide. */

import { readFileSync } from 'node:fs';

const installed = (name: string): string =>
  JSON.parse(readFileSync(new URL(`../node_modules/${name}/package.json`, import.meta.url), 'utf8')).version;

/** Returns the versions for these parts of `INTEGRATION`. */
export function versions(parts: string[]): Record<string, string> {
  const known: Record<string, object> = {
    node: { 'Node.js': process.versions.node.replace(/\..*/, '') },
    pg: { pg: installed('pg') },
    mysql2: { mysql2: installed('mysql2') },
    drizzle: { Drizzle: installed('drizzle-orm') },
    prisma: { Prisma: installed('@prisma/client') },
    typeorm: { TypeORM: installed('typeorm') },
    'typeorm-0.3': { TypeORM: installed('typeorm-0.3') },
    kysely: { Kysely: installed('kysely') },
    sequelize: { Sequelize: installed('sequelize') },
    http: { 'node:http': '' },
    express: { Express: installed('express') },
    fastify: { Fastify: installed('fastify') },
    'nest-express': { NestJS: installed('@nestjs/core') },
    'nest-fastify': { NestJS: installed('@nestjs/core') },
    hono: { Hono: installed('hono') },
    web: { 'Request and Response': '' },
    fetch: { fetch: '' },
    axios: { axios: installed('axios') },
  };
  return Object.assign({}, ...parts.map((part) => known[part]));
}
