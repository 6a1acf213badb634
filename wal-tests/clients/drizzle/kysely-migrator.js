// Table rebuilds with Kysely's Migrator: node kysely-migrator.js STEP URL
import { Kysely, Migrator, SqliteDialect, sql } from 'kysely'
import { LibsqlDialect } from 'kysely-libsql'
import Database from 'libsql'

const [step, url] = process.argv.slice(2)

const createAuthors = (db, name, likes) => db.schema.createTable(name)
  .addColumn('id', 'integer', (column) => column.primaryKey().autoIncrement())
  .addColumn('name', 'text', (column) => column.notNull().unique())
  .addColumn('likes', ...likes)
  .execute()

async function rebuild(db, likes) {
  await sql`PRAGMA foreign_keys = OFF`.execute(db)
  await createAuthors(db, 'new_authors', likes)
  await db.insertInto('new_authors').expression(db.selectFrom('authors').selectAll()).execute()
  await db.schema.dropTable('authors').execute()
  await db.schema.alterTable('new_authors').renameTo('authors').execute()
  await sql`PRAGMA foreign_keys = ON`.execute(db)
}

async function create(db) {
  await createAuthors(db, 'authors', ['integer'])
  await db.schema.createTable('posts')
    .addColumn('id', 'integer', (column) => column.primaryKey())
    .addColumn('author_id', 'integer', (it) => it.references('authors.id').onDelete('cascade'))
    .addColumn('title', 'text')
    .execute()
}

const migrations = {
  1: { up: create },
  // The dialect sends each of these statements on a new stream.
  2: { up: (db) => rebuild(db, ['text']) },
  3: { up: (db) => db.transaction().execute((tx) => rebuild(tx, ['real', (it) => it.notNull()])) },
}

function openFile() {
  const database = new Database(url)
  database.exec('PRAGMA foreign_keys = OFF')
  return new SqliteDialect({ database })
}

const dialect = url.startsWith('file:') ? openFile() : new LibsqlDialect({ url })
const db = new Kysely({ dialect })
const provider = { getMigrations: async () => migrations }
const { error } = await new Migrator({ db, provider }).migrateTo(step)
if (error) throw error
await db.destroy()
