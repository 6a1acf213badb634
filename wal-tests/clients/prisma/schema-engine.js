#!/usr/bin/env node
// Serves `prisma migrate diff` with the WebAssembly build of Prisma's schema engine. The native
// build of the same version is not in the npm registry: Prisma downloads it from its own site.
import { readFileSync } from 'node:fs'
import { createInterface } from 'node:readline'
import { PrismaLibSql } from '@prisma/adapter-libsql'
import { bindMigrationAwareSqlAdapterFactory } from '@prisma/driver-adapter-utils'
import * as bindings from '@prisma/schema-engine-wasm/schema_engine_bg'

const file = new URL('schema_engine_bg.wasm', import.meta.resolve('@prisma/schema-engine-wasm'))
const imports = { './schema_engine_bg.js': bindings }
const { instance } = await WebAssembly.instantiate(readFileSync(file), imports)
bindings.__wbg_set_wasm(instance.exports)
instance.exports.__wbindgen_start()

const adapter = bindMigrationAwareSqlAdapterFactory(new PrismaLibSql({ url: ':memory:' }))
const engine = await bindings.SchemaEngine.new({}, () => {}, adapter)
const send = (message) => console.log(JSON.stringify({ jsonrpc: '2.0', ...message }))
for await (const line of createInterface({ input: process.stdin })) {
  const { id, method, params } = JSON.parse(line)
  if (method !== 'diff') continue
  const result = await engine.diff(params)
  // The command expects the script in a request of its own.
  send({ id: 0, method: 'print', params: { content: result.stdout } })
  send({ id, result })
}
