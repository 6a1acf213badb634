// Schema changes with drizzle-kit: node kit.js push|generate turso|sqlite STEP URL
import { execFileSync } from 'node:child_process'
import { writeFileSync } from 'node:fs'

const [mode, dialect, step, url] = process.argv.slice(2)

// A push asks before it changes the type of a column, and then empties the table.
const type = mode === 'push' ? 'integer' : 'real'
// A push that rebuilds a table creates its indexes twice, and so fails even on a local file.
const unique = mode === 'push' && dialect === 'sqlite' ? '' : '.unique()'
const reviewer = 'reviewer: integer().references(() => authors.id),'
const [likes, addedColumn] = {
  1: ['integer()', ''],
  2: ['integer().default(1)', ''],
  3: ['integer().default(1)', reviewer],
  4: [`${type}().notNull().default(2)`, reviewer],
}[step]

writeFileSync('kit-schema.js', `
  import { integer, real, sqliteTable, text } from 'drizzle-orm/sqlite-core'

  export const authors = sqliteTable('authors', {
    id: integer().primaryKey({ autoIncrement: true }),
    name: text().notNull()${unique},
    likes: ${likes},
  })

  export const posts = sqliteTable('posts', {
    id: integer().primaryKey(),
    author_id: integer().notNull().references(() => authors.id, { onDelete: 'cascade' }),
    title: text(),
    ${addedColumn}
  })
`)
const out = `${mode}-${dialect}-${new URL(url).protocol.slice(0, -1)}`
const config = { dialect, schema: './kit-schema.js', out, dbCredentials: { url } }
writeFileSync('drizzle.config.json', JSON.stringify(config))

// A push exits with status 0 even if it fails, so its output is checked too.
for (const command of mode === 'push' ? ['push', 'push'] : ['generate', 'migrate']) {
  const line = `node_modules/.bin/drizzle-kit ${command} 2>&1`
  const output = execFileSync('sh', ['-c', line], { encoding: 'utf8' })
  if (/Error|\berror\b/.test(output)) throw new Error(`${command}: ${output}`)
}
