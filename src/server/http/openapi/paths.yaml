openapi: 3.1.0
info:
  title: Wallaby
  version: 0.7.0
  license: {name: MIT OR Apache-2.0, identifier: MIT OR Apache-2.0}
  description: |
    rqlite's HTTP API, libSQL's protocol (Hrana) and Wallaby's extensions. Any node accepts any
    request. `wallaby help endpoints` has examples, and `wallaby help responses` explains retries.

    The roles in `security` are the permissions that a user needs if the node runs with `--auth`.
    A request that writes rejects unknown parameters. OPTIONS returns 200 on every path.

    For a named database, put `/d/NAME` before the path or send the header `x-namespace`. Its
    tokens are Bearer tokens on all of its paths, and need neither.
paths:
  /db/execute:
    parameters:
      - $ref: '#/components/parameters/transaction'
      - $ref: '#/components/parameters/atomic'
      - $ref: '#/components/parameters/strict_quotes'
      - $ref: '#/components/parameters/errors'
      - $ref: '#/components/parameters/timeout'
      - $ref: '#/components/parameters/db_timeout'
      - $ref: '#/components/parameters/redirect'
      - $ref: '#/components/parameters/raft_index'
      - $ref: '#/components/parameters/associative'
      - $ref: '#/components/parameters/blob_array'
      - $ref: '#/components/parameters/raw_values'
      - $ref: '#/components/parameters/timings'
      - $ref: '#/components/parameters/pretty'
      - $ref: '#/components/parameters/X-Request-Id'
    post:
      operationId: execute
      summary: Run statements that write
      security: [basic: [execute], {}]
      parameters:
        - $ref: '#/components/parameters/queue'
        - $ref: '#/components/parameters/wait'
        - $ref: '#/components/parameters/noleader'
        - $ref: '#/components/parameters/Idempotency-Key'
      requestBody: {$ref: '#/components/requestBodies/StatementsOrText'}
      responses:
        '200': {$ref: '#/components/responses/Results'}
        '301': {$ref: '#/components/responses/Redirect'}
        '408': {$ref: '#/components/responses/StillQueued'}
        '409': {$ref: '#/components/responses/OutcomeUnknown'}
        '422': {$ref: '#/components/responses/KeyReused'}
        '4XX': {$ref: '#/components/responses/Rejected'}
        '500': {$ref: '#/components/responses/Failed'}
        '503': {$ref: '#/components/responses/Unavailable'}
        '504': {$ref: '#/components/responses/TimedOut'}
  /db/query:
    parameters:
      - $ref: '#/components/parameters/transaction'
      - $ref: '#/components/parameters/atomic'
      - $ref: '#/components/parameters/strict_quotes'
      - $ref: '#/components/parameters/errors'
      - $ref: '#/components/parameters/timeout'
      - $ref: '#/components/parameters/db_timeout'
      - $ref: '#/components/parameters/redirect'
      - $ref: '#/components/parameters/raft_index'
      - $ref: '#/components/parameters/associative'
      - $ref: '#/components/parameters/blob_array'
      - $ref: '#/components/parameters/raw_values'
      - $ref: '#/components/parameters/timings'
      - $ref: '#/components/parameters/pretty'
      - $ref: '#/components/parameters/X-Request-Id'
      - $ref: '#/components/parameters/qualify_columns'
      - $ref: '#/components/parameters/level'
      - $ref: '#/components/parameters/freshness'
      - $ref: '#/components/parameters/freshness_strict'
      - $ref: '#/components/parameters/linearizable_timeout'
      - $ref: '#/components/parameters/X-Wallaby-Raft-Index'
    get:
      operationId: query
      summary: Run one read-only statement
      security: [basic: [query], {}]
      parameters:
        - $ref: '#/components/parameters/q'
      responses:
        '200': {$ref: '#/components/responses/Results'}
        '301': {$ref: '#/components/responses/Redirect'}
        '4XX': {$ref: '#/components/responses/Rejected'}
        '500': {$ref: '#/components/responses/Failed'}
        '503': {$ref: '#/components/responses/Unavailable'}
        '504': {$ref: '#/components/responses/TimedOut'}
    post:
      operationId: queryMany
      summary: Run read-only statements
      security: [basic: [query], {}]
      requestBody: {$ref: '#/components/requestBodies/StatementsOrText'}
      responses:
        '200': {$ref: '#/components/responses/Results'}
        '301': {$ref: '#/components/responses/Redirect'}
        '4XX': {$ref: '#/components/responses/Rejected'}
        '500': {$ref: '#/components/responses/Failed'}
        '503': {$ref: '#/components/responses/Unavailable'}
        '504': {$ref: '#/components/responses/TimedOut'}
  /db/request:
    parameters:
      - $ref: '#/components/parameters/transaction'
      - $ref: '#/components/parameters/atomic'
      - $ref: '#/components/parameters/strict_quotes'
      - $ref: '#/components/parameters/errors'
      - $ref: '#/components/parameters/timeout'
      - $ref: '#/components/parameters/db_timeout'
      - $ref: '#/components/parameters/redirect'
      - $ref: '#/components/parameters/raft_index'
      - $ref: '#/components/parameters/associative'
      - $ref: '#/components/parameters/blob_array'
      - $ref: '#/components/parameters/raw_values'
      - $ref: '#/components/parameters/timings'
      - $ref: '#/components/parameters/pretty'
      - $ref: '#/components/parameters/X-Request-Id'
      - $ref: '#/components/parameters/qualify_columns'
      - $ref: '#/components/parameters/level'
      - $ref: '#/components/parameters/freshness'
      - $ref: '#/components/parameters/freshness_strict'
      - $ref: '#/components/parameters/linearizable_timeout'
      - $ref: '#/components/parameters/X-Wallaby-Raft-Index'
    post:
      operationId: request
      summary: Run reads and writes in order
      security: [basic: [query, execute], {}]
      parameters:
        - $ref: '#/components/parameters/Idempotency-Key'
      requestBody: {$ref: '#/components/requestBodies/Statements'}
      responses:
        '200': {$ref: '#/components/responses/Results'}
        '301': {$ref: '#/components/responses/Redirect'}
        '409': {$ref: '#/components/responses/OutcomeUnknown'}
        '422': {$ref: '#/components/responses/KeyReused'}
        '4XX': {$ref: '#/components/responses/Rejected'}
        '500': {$ref: '#/components/responses/Failed'}
        '503': {$ref: '#/components/responses/Unavailable'}
        '504': {$ref: '#/components/responses/TimedOut'}
  /db/sql:
    parameters:
      - $ref: '#/components/parameters/pretty'
    get:
      operationId: checkSyntax
      summary: Check the syntax of one statement
      security: [basic: [query], {}]
      parameters:
        - {name: q, in: query, required: true, schema: {type: string, minLength: 1}}
      responses:
        '200': {$ref: '#/components/responses/Syntax'}
        '4XX': {$ref: '#/components/responses/Rejected'}
    post:
      operationId: checkSyntaxMany
      summary: Check the syntax of statements
      security: [basic: [query], {}]
      requestBody: {$ref: '#/components/requestBodies/Statements'}
      responses:
        '200': {$ref: '#/components/responses/Syntax'}
        '4XX': {$ref: '#/components/responses/Rejected'}
        '503': {$ref: '#/components/responses/Unavailable'}
  /v3/pipeline:
    post:
      operationId: pipeline
      summary: Run requests on a libSQL stream
      security: [bearer: [query], bearer: [execute], basic: [query], basic: [execute], {}]
      parameters:
        - $ref: '#/components/parameters/timeout'
        - $ref: '#/components/parameters/level'
        - $ref: '#/components/parameters/Idempotency-Key'
        - $ref: '#/components/parameters/X-Request-Id'
      requestBody: {$ref: '#/components/requestBodies/Pipeline'}
      responses:
        '200': {$ref: '#/components/responses/Pipeline'}
        '4XX': {$ref: '#/components/responses/HranaError'}
        '503': {$ref: '#/components/responses/HranaError'}
  /v2/pipeline:
    post:
      operationId: pipelineV2
      summary: The same as /v3/pipeline
      security: [bearer: [query], bearer: [execute], basic: [query], basic: [execute], {}]
      parameters:
        - $ref: '#/components/parameters/timeout'
        - $ref: '#/components/parameters/level'
        - $ref: '#/components/parameters/Idempotency-Key'
        - $ref: '#/components/parameters/X-Request-Id'
      requestBody: {$ref: '#/components/requestBodies/Pipeline'}
      responses:
        '200': {$ref: '#/components/responses/Pipeline'}
        '4XX': {$ref: '#/components/responses/HranaError'}
        '503': {$ref: '#/components/responses/HranaError'}
  /v3/cursor:
    post:
      operationId: cursor
      summary: Run a batch on a libSQL stream, and stream its rows
      security: [bearer: [query], bearer: [execute], basic: [query], basic: [execute], {}]
      parameters:
        - $ref: '#/components/parameters/timeout'
        - $ref: '#/components/parameters/X-Request-Id'
      requestBody: {$ref: '#/components/requestBodies/Cursor'}
      responses:
        '200': {$ref: '#/components/responses/Cursor'}
        '4XX': {$ref: '#/components/responses/HranaError'}
        '503': {$ref: '#/components/responses/HranaError'}
  /v1/execute:
    post:
      operationId: executeV1
      summary: Run one statement on a libSQL stream of its own
      security: [bearer: [query], bearer: [execute], basic: [query], basic: [execute], {}]
      parameters:
        - $ref: '#/components/parameters/timeout'
        - $ref: '#/components/parameters/X-Request-Id'
      requestBody: {$ref: '#/components/requestBodies/Stmt'}
      responses:
        '200': {$ref: '#/components/responses/StmtResult'}
        '4XX': {$ref: '#/components/responses/HranaError'}
        '503': {$ref: '#/components/responses/HranaError'}
  /v1/batch:
    post:
      operationId: batchV1
      summary: Run one batch on a libSQL stream of its own
      security: [bearer: [query], bearer: [execute], basic: [query], basic: [execute], {}]
      parameters:
        - $ref: '#/components/parameters/timeout'
        - $ref: '#/components/parameters/X-Request-Id'
      requestBody: {$ref: '#/components/requestBodies/Batch'}
      responses:
        '200': {$ref: '#/components/responses/BatchResult'}
        '4XX': {$ref: '#/components/responses/HranaError'}
        '503': {$ref: '#/components/responses/HranaError'}
  /v0:
    post:
      operationId: statementsV0
      summary: Run one transaction in libSQL's oldest format; also served as POST /
      security: [bearer: [query], bearer: [execute], basic: [query], basic: [execute], {}]
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              required: [statements]
              properties:
                statements:
                  type: array
                  items:
                    type: [string, object]
                    required: [q]
                    properties: {q: {type: string}, params: {type: [array, object, 'null']}}
            example: {statements: [SELECT 1]}
      responses:
        '200':
          description: For each statement, `results` with `columns` and `rows`.
          content: {application/json: {schema: {type: array, items: {type: object}}}}
        '4XX': {$ref: '#/components/responses/HranaError'}
        '503': {$ref: '#/components/responses/HranaError'}
  /v1:
    get:
      operationId: supportsV1
      summary: Probe for version 1 of libSQL's protocol
      security: []
      responses:
        '200': {description: The version is supported.}
        '4XX': {$ref: '#/components/responses/Rejected'}
  /v2:
    get:
      operationId: supportsV2
      summary: Probe for version 2 of libSQL's protocol
      security: []
      responses:
        '200': {description: The version is supported.}
        '4XX': {$ref: '#/components/responses/Rejected'}
  /v3:
    get:
      operationId: supportsV3
      summary: Probe for version 3 of libSQL's protocol
      security: []
      responses:
        '200': {description: The version is supported.}
        '4XX': {$ref: '#/components/responses/Rejected'}
  /health:
    get:
      operationId: health
      summary: Check that the process responds, as on libSQL's server
      security: []
      responses:
        '200': {description: The process responds.}
        '4XX': {$ref: '#/components/responses/Rejected'}
  /version:
    get:
      operationId: version
      summary: Show the name and version of the server
      security: []
      responses:
        '200': {description: One line of text., content: {text/plain: {}}}
        '4XX': {$ref: '#/components/responses/Rejected'}
  /dump:
    get:
      operationId: dump
      summary: Download an SQL dump, as on libSQL's server
      security: [bearer: [backup], basic: [backup], {}]
      parameters:
        - $ref: '#/components/parameters/tables'
        - $ref: '#/components/parameters/compress'
        - $ref: '#/components/parameters/noleader'
        - $ref: '#/components/parameters/timeout'
      responses:
        '200': {$ref: '#/components/responses/Backup'}
        '4XX': {$ref: '#/components/responses/Rejected'}
        '500': {$ref: '#/components/responses/Failed'}
        '503': {$ref: '#/components/responses/Unavailable'}
  /db/backup:
    get:
      operationId: backup
      summary: Download a consistent backup
      security: [basic: [backup], {}]
      parameters:
        - $ref: '#/components/parameters/fmt'
        - $ref: '#/components/parameters/tables'
        - $ref: '#/components/parameters/vacuum'
        - $ref: '#/components/parameters/compress'
        - $ref: '#/components/parameters/noleader'
        - $ref: '#/components/parameters/redirect'
        - {name: implicit, in: query, schema: {$ref: '#/components/schemas/Flag'},
          description: "Set by `wallaby backup`: reject an empty default database beside others."}
        - $ref: '#/components/parameters/timeout'
      responses:
        '200': {$ref: '#/components/responses/Backup'}
        '301': {$ref: '#/components/responses/Redirect'}
        '4XX': {$ref: '#/components/responses/Rejected'}
        '500': {$ref: '#/components/responses/Failed'}
        '503': {$ref: '#/components/responses/Unavailable'}
        '504': {$ref: '#/components/responses/TimedOut'}
  /db/import:
    post:
      operationId: importRows
      summary: Insert the rows of a CSV or JSON file into a table, all or none
      security: [basic: [execute], {}]
      parameters:
        - {name: table, in: query, required: true, schema: {type: string, minLength: 1}}
        - {name: replace, in: query, schema: {$ref: '#/components/schemas/Flag'},
          description: Delete the rows of the table first.}
        - {name: dry_run, in: query, schema: {$ref: '#/components/schemas/Flag'},
          description: Only check the file.}
        - {name: format, in: query, schema: {enum: [csv, tsv, json, jsonl]}}
        - {name: encoding, in: query, schema: {type: string, examples: [windows-1252]}}
        - {name: separator, in: query, schema: {type: string, examples: [';', tab]}}
        - {name: skip, in: query, schema: {type: integer, minimum: 0}}
        - {name: header, in: query, schema: {type: boolean}}
        - {name: by_position, in: query, schema: {type: boolean}}
        - {name: keep_empty_rows, in: query, schema: {type: boolean}}
        - {name: 'null', in: query, schema: {type: string}}
        - {name: decimal, in: query, schema: {enum: [point, comma]}}
        - {name: date_order, in: query, schema: {enum: [dmy, mdy]}}
        - $ref: '#/components/parameters/timeout'
      requestBody: {$ref: '#/components/requestBodies/Upload'}
      responses:
        '200': {$ref: '#/components/responses/Object'}
        '4XX': {$ref: '#/components/responses/Rejected'}
        '503': {$ref: '#/components/responses/Unfinished'}
  /db/load:
    post:
      operationId: load
      summary: Load a SQLite file, which by default replaces the database, or an SQL dump
      security: [basic: [load], {}]
      parameters:
        - $ref: '#/components/parameters/tables'
        - $ref: '#/components/parameters/replace'
        - {name: dry_run, in: query, schema: {$ref: '#/components/schemas/Flag'},
          description: "With `tables`: only count the rows that would change. Needs `query` too."}
        - $ref: '#/components/parameters/raft_index'
        - $ref: '#/components/parameters/redirect'
        - {name: identity, in: query, schema: {type: string},
          description: "Set by `wallaby restore`: the identity by which mounts know the data."}
        - {name: X-Wallaby-Implicit, in: header, schema: {type: string},
          description: "Set by `wallaby import`: reject the default database if there are others."}
        - {name: X-Wallaby-Foreign-Keys, in: header, schema: {enum: ['true', 'false']},
          description: "Whether the load starts with foreign keys on; by default as on this API."}
        - $ref: '#/components/parameters/timeout'
        - $ref: '#/components/parameters/timings'
        - $ref: '#/components/parameters/pretty'
        - $ref: '#/components/parameters/Idempotency-Key'
      requestBody: {$ref: '#/components/requestBodies/Upload'}
      responses:
        '200': {$ref: '#/components/responses/Loaded'}
        '301': {$ref: '#/components/responses/Redirect'}
        '409': {$ref: '#/components/responses/OutcomeUnknown'}
        '422': {$ref: '#/components/responses/KeyReused'}
        '4XX': {$ref: '#/components/responses/Rejected'}
        '500': {$ref: '#/components/responses/Failed'}
        '503': {$ref: '#/components/responses/Unavailable'}
        '504': {$ref: '#/components/responses/TimedOut'}
  /boot:
    post:
      operationId: boot
      summary: Replace the database of a single-node cluster with a SQLite file
      security: [basic: [load], {}]
      parameters:
        - $ref: '#/components/parameters/timeout'
      requestBody: {$ref: '#/components/requestBodies/Upload'}
      responses:
        '200': {description: The database was replaced.}
        '409': {$ref: '#/components/responses/OutcomeUnknown'}
        '4XX': {$ref: '#/components/responses/Rejected'}
        '500': {$ref: '#/components/responses/Failed'}
        '503': {$ref: '#/components/responses/Unavailable'}
        '504': {$ref: '#/components/responses/TimedOut'}
  /db/changes:
    get:
      operationId: changes
      summary: Stream committed row and schema changes
      security: [basic: [changes], {}]
      parameters:
        - $ref: '#/components/parameters/from'
        - $ref: '#/components/parameters/tables'
        - $ref: '#/components/parameters/follow'
        - $ref: '#/components/parameters/allow_missing'
        - $ref: '#/components/parameters/int64'
        - $ref: '#/components/parameters/timeout'
        - $ref: '#/components/parameters/Last-Event-ID'
      responses:
        '200': {$ref: '#/components/responses/Changes'}
        '409': {$ref: '#/components/responses/CaptureOff'}
        '410': {$ref: '#/components/responses/PositionGone'}
        '4XX': {$ref: '#/components/responses/Rejected'}
        '503': {$ref: '#/components/responses/Unavailable'}
  /db/changes/enable:
    post:
      operationId: enableChanges
      summary: Enable change data capture for the cluster
      security: [basic: [changes-admin], {}]
      parameters:
        - $ref: '#/components/parameters/timeout'
      responses:
        '200': {$ref: '#/components/responses/Capture'}
        '4XX': {$ref: '#/components/responses/Rejected'}
        '500': {$ref: '#/components/responses/Failed'}
        '503': {$ref: '#/components/responses/Unavailable'}
        '504': {$ref: '#/components/responses/TimedOut'}
  /db/changes/disable:
    post:
      operationId: disableChanges
      summary: Disable change data capture for the cluster
      security: [basic: [changes-admin], {}]
      parameters:
        - $ref: '#/components/parameters/timeout'
      responses:
        '200': {$ref: '#/components/responses/Capture'}
        '4XX': {$ref: '#/components/responses/Rejected'}
        '500': {$ref: '#/components/responses/Failed'}
        '503': {$ref: '#/components/responses/Unavailable'}
        '504': {$ref: '#/components/responses/TimedOut'}
  /nodes:
    get:
      operationId: nodes
      summary: List and probe the members
      security: [basic: [status], {}]
      parameters:
        - $ref: '#/components/parameters/nonvoters'
        - $ref: '#/components/parameters/ver'
        - $ref: '#/components/parameters/timeout'
        - $ref: '#/components/parameters/pretty'
      responses:
        '200': {$ref: '#/components/responses/Nodes'}
        '4XX': {$ref: '#/components/responses/Rejected'}
  /leader:
    parameters:
      - $ref: '#/components/parameters/timeout'
    get:
      operationId: leader
      summary: Show the leader
      security: [basic: [leader-ops], {}]
      parameters:
        - $ref: '#/components/parameters/pretty'
      responses:
        '200': {$ref: '#/components/responses/Leader'}
        '4XX': {$ref: '#/components/responses/Rejected'}
        '503': {$ref: '#/components/responses/Unavailable'}
    post:
      operationId: transferLeadership
      summary: Transfer leadership; 500 if the named node, or any node, cannot take over
      security: [basic: [leader-ops], {}]
      parameters:
        - $ref: '#/components/parameters/wait'
      requestBody: {$ref: '#/components/requestBodies/Successor'}
      responses:
        '200': {description: The transfer has started or has completed.}
        '4XX': {$ref: '#/components/responses/Rejected'}
        '500': {$ref: '#/components/responses/Failed'}
        '503': {$ref: '#/components/responses/Unavailable'}
        '504': {$ref: '#/components/responses/TimedOut'}
  /promote:
    post:
      operationId: promote
      summary: Promote a read replica to a voter; 404 if the member is unknown
      security: [basic: [promote], {}]
      parameters:
        - $ref: '#/components/parameters/timeout'
        - $ref: '#/components/parameters/redirect'
      requestBody: {$ref: '#/components/requestBodies/Member'}
      responses:
        '200': {description: The member has that role.}
        '4XX': {$ref: '#/components/responses/Rejected'}
        '301': {$ref: '#/components/responses/Redirect'}
        '500': {$ref: '#/components/responses/Failed'}
        '503': {$ref: '#/components/responses/Unavailable'}
        '504': {$ref: '#/components/responses/TimedOut'}
  /demote:
    post:
      operationId: demote
      summary: Demote a voter to a read replica; 404 if the member is unknown
      security: [basic: [demote], {}]
      parameters:
        - $ref: '#/components/parameters/timeout'
        - $ref: '#/components/parameters/redirect'
      requestBody: {$ref: '#/components/requestBodies/Member'}
      responses:
        '200': {description: The member has that role.}
        '4XX': {$ref: '#/components/responses/Rejected'}
        '301': {$ref: '#/components/responses/Redirect'}
        '500': {$ref: '#/components/responses/Failed'}
        '503': {$ref: '#/components/responses/Unavailable'}
        '504': {$ref: '#/components/responses/TimedOut'}
  /db/optimize:
    post:
      operationId: optimize
      summary: Update the outdated statistics of the planner; only the leader serves it
      security: [basic: [optimize], {}]
      parameters:
        - {name: limit, in: query, schema: {type: integer, minimum: 0},
          description: "With 0, read every row instead of a sample."}
        - $ref: '#/components/parameters/timeout'
        - $ref: '#/components/parameters/redirect'
      responses:
        '200': {$ref: '#/components/responses/Object'}
        '4XX': {$ref: '#/components/responses/Rejected'}
        '301': {$ref: '#/components/responses/Redirect'}
        '500': {$ref: '#/components/responses/Failed'}
        '503': {$ref: '#/components/responses/Unavailable'}
        '504': {$ref: '#/components/responses/TimedOut'}
  /v1/locations:
    get:
      operationId: listLocations
      summary: List the one location
      security: [bearer: [databases], basic: [databases], {}]
      responses:
        '200': {$ref: '#/components/responses/Object'}
        '4XX': {$ref: '#/components/responses/Rejected'}
  /v1/organizations/{organization}/groups:
    parameters:
      - $ref: '#/components/parameters/organization'
    get:
      operationId: listGroups
      summary: List the one group
      security: [bearer: [databases], basic: [databases], {}]
      responses:
        '200': {$ref: '#/components/responses/Object'}
        '4XX': {$ref: '#/components/responses/Rejected'}
  /recover:
    post:
      operationId: recover
      summary: Plan the recovery of the databases without a quorum, or perform that of one
      security: [basic: [databases, remove], {}]
      requestBody: {$ref: '#/components/requestBodies/Recovery'}
      responses:
        '200': {$ref: '#/components/responses/Object'}
        '4XX': {$ref: '#/components/responses/Rejected'}
        '503': {$ref: '#/components/responses/Unavailable'}
  /init:
    post:
      operationId: init
      summary: Start a cluster of waiting nodes, unless it exists; 503 if a founding node is down
      security: [basic: [join, load], {}]
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              additionalProperties: false
              properties:
                source:
                  description: Without a source, the cluster starts empty.
                  type: [object, 'null']
                  required: [purpose]
                  additionalProperties: false
                  properties:
                    purpose: {enum: [recover, copy]}
                    location:
                      description: The URL of an archive, or a backup's path on the nodes.
                      type: [string, 'null']
                    key: {description: The content of the archive's key file., type: [string, 'null']}
                nodes:
                  description: The Raft addresses of the founding nodes, by default `--join`.
                  type: array
                  maxItems: 99
                  items: {type: string}
                dry_run: {type: boolean}
      responses:
        '200':
          description: The cluster was created or exists, or a dry run has found no obstacle.
          content:
            application/json:
              schema:
                type: object
                required: [outcome, nodes, archive]
                properties:
                  outcome: {enum: [created, exists, possible]}
                  nodes: {type: array, items: {type: string}}
                  archive:
                    type: [object, 'null']
                    properties:
                      url: {type: string}
                      cluster_name: {type: [string, 'null']}
                      last_commit: {type: string}
        '4XX': {$ref: '#/components/responses/Rejected'}
        '500': {$ref: '#/components/responses/Failed'}
        '503': {$ref: '#/components/responses/Unavailable'}
  /finalize:
    post:
      operationId: finalize
      summary: Finalize an upgrade; 500 if a member is down or runs the previous release
      security: [basic: [remove], {}]
      parameters:
        - $ref: '#/components/parameters/timeout'
      responses:
        '200':
          description: Every member has the cluster version of this release.
          content:
            application/json:
              schema: {type: object, required: [finalized], properties: {finalized: {const: true}}}
        '4XX': {$ref: '#/components/responses/Rejected'}
        '500': {$ref: '#/components/responses/Failed'}
        '503': {$ref: '#/components/responses/Unavailable'}
        '504': {$ref: '#/components/responses/TimedOut'}
  /remove:
    delete:
      operationId: remove
      summary: Remove a member; 500 if the cluster would lose its quorum
      security: [basic: [remove], {}]
      parameters:
        - $ref: '#/components/parameters/timeout'
        - $ref: '#/components/parameters/redirect'
      requestBody: {$ref: '#/components/requestBodies/Member'}
      responses:
        '200': {description: The node is not a member.}
        '301': {$ref: '#/components/responses/Redirect'}
        '4XX': {$ref: '#/components/responses/Rejected'}
        '500': {$ref: '#/components/responses/Failed'}
        '503': {$ref: '#/components/responses/Unavailable'}
        '504': {$ref: '#/components/responses/TimedOut'}
  /v1/organizations/{organization}/databases:
    parameters:
      - $ref: '#/components/parameters/organization'
    get:
      operationId: listDatabases
      summary: List the named databases
      security: [bearer: [databases], basic: [databases], {}]
      parameters:
        - $ref: '#/components/parameters/deleted'
      responses:
        '200': {$ref: '#/components/responses/Databases'}
        '4XX': {$ref: '#/components/responses/Rejected'}
        '503': {$ref: '#/components/responses/Unfinished'}
    post:
      operationId: createDatabase
      summary: Create a database; 409 if the name is taken
      security: [bearer: [databases], basic: [databases], {}]
      requestBody: {$ref: '#/components/requestBodies/NewDatabase'}
      responses:
        '200': {$ref: '#/components/responses/Database'}
        '4XX': {$ref: '#/components/responses/Rejected'}
        '503': {$ref: '#/components/responses/Unfinished'}
  /v1/organizations/{organization}/databases/{database}:
    parameters:
      - $ref: '#/components/parameters/organization'
      - $ref: '#/components/parameters/database'
    get:
      operationId: getDatabase
      summary: Describe a database without waking it
      security: [bearer: [databases], basic: [databases], {}]
      parameters:
        - $ref: '#/components/parameters/replicas'
      responses:
        '200': {$ref: '#/components/responses/Database'}
        '4XX': {$ref: '#/components/responses/Rejected'}
        '503': {$ref: '#/components/responses/Unfinished'}
    delete:
      operationId: deleteDatabase
      summary: Delete a database
      security: [bearer: [databases], basic: [databases], {}]
      parameters:
        - $ref: '#/components/parameters/purge'
      responses:
        '200': {$ref: '#/components/responses/Deleted'}
        '4XX': {$ref: '#/components/responses/Rejected'}
        '503': {$ref: '#/components/responses/Unfinished'}
  /v1/organizations/{organization}/databases/{database}/configuration:
    parameters:
      - $ref: '#/components/parameters/organization'
      - $ref: '#/components/parameters/database'
    get:
      operationId: getDatabaseConfiguration
      summary: Show the settings
      security: [bearer: [databases], basic: [databases], {}]
      responses:
        '200': {$ref: '#/components/responses/Configuration'}
        '4XX': {$ref: '#/components/responses/Rejected'}
        '503': {$ref: '#/components/responses/Unfinished'}
    patch:
      operationId: configureDatabase
      summary: Change some of the settings
      security: [bearer: [databases], basic: [databases], {}]
      requestBody: {$ref: '#/components/requestBodies/Configuration'}
      responses:
        '200': {$ref: '#/components/responses/Configuration'}
        '4XX': {$ref: '#/components/responses/Rejected'}
        '503': {$ref: '#/components/responses/Unfinished'}
  /v1/organizations/{organization}/databases/{database}/usage:
    parameters:
      - $ref: '#/components/parameters/organization'
      - $ref: '#/components/parameters/database'
    get:
      operationId: databaseUsage
      summary: Show the size, in `database.usage.storage_bytes`
      security: [bearer: [databases], basic: [databases], {}]
      responses:
        '200': {$ref: '#/components/responses/Object'}
        '4XX': {$ref: '#/components/responses/Rejected'}
        '503': {$ref: '#/components/responses/Unfinished'}
  /v1/organizations/{organization}/databases/{database}/instances:
    parameters:
      - $ref: '#/components/parameters/organization'
      - $ref: '#/components/parameters/database'
    get:
      operationId: databaseInstances
      summary: List the replicas in `instances`; the leader has the `type` primary
      security: [bearer: [databases], basic: [databases], {}]
      responses:
        '200': {$ref: '#/components/responses/Object'}
        '4XX': {$ref: '#/components/responses/Rejected'}
        '503': {$ref: '#/components/responses/Unfinished'}
  /v1/organizations/{organization}/databases/{database}/timelines:
    parameters:
      - $ref: '#/components/parameters/organization'
      - $ref: '#/components/parameters/database'
    get:
      operationId: databaseTimelines
      summary: List what can be restored in `timelines`, which is null without an archive
      security: [bearer: [databases], basic: [databases], {}]
      responses:
        '200': {$ref: '#/components/responses/Object'}
        '4XX': {$ref: '#/components/responses/Rejected'}
        '503': {$ref: '#/components/responses/Unfinished'}
  /v1/organizations/{organization}/databases/{database}/auth/tokens:
    parameters:
      - $ref: '#/components/parameters/organization'
      - $ref: '#/components/parameters/database'
    post:
      operationId: createToken
      summary: Issue a token for a database
      security: [bearer: [databases], basic: [databases], {}]
      parameters:
        - $ref: '#/components/parameters/authorization'
        - $ref: '#/components/parameters/expiration'
        - $ref: '#/components/parameters/libsql_level'
        - $ref: '#/components/parameters/libsql_foreign_keys'
        - $ref: '#/components/parameters/libsql_timeout'
        - $ref: '#/components/parameters/libsql_concurrent'
      requestBody: {$ref: '#/components/requestBodies/TablePermissions'}
      responses:
        '200': {$ref: '#/components/responses/Token'}
        '4XX': {$ref: '#/components/responses/Rejected'}
        '503': {$ref: '#/components/responses/Unfinished'}
  /v1/organizations/{organization}/databases/{database}/auth/rotate:
    parameters:
      - $ref: '#/components/parameters/organization'
      - $ref: '#/components/parameters/database'
    post:
      operationId: revokeTokens
      summary: Revoke all tokens of a database
      security: [bearer: [databases], basic: [databases], {}]
      responses:
        '200': {$ref: '#/components/responses/Object'}
        '4XX': {$ref: '#/components/responses/Rejected'}
        '503': {$ref: '#/components/responses/Unfinished'}
  /v1/organizations/{organization}/groups/default/auth/rotate:
    parameters:
      - $ref: '#/components/parameters/organization'
    post:
      operationId: rotateSigningKey
      summary: Replace the key that signs the tokens of all databases
      security: [bearer: [databases], basic: [databases], {}]
      parameters:
        - name: grace
          in: query
          description: How long existing tokens stay valid, such as 7d. By default they end at once.
          schema: {type: string}
      responses:
        '200': {$ref: '#/components/responses/Object'}
        '4XX': {$ref: '#/components/responses/Rejected'}
        '503': {$ref: '#/components/responses/Unfinished'}
  /v1/organizations/{organization}/databases/{database}/undelete:
    parameters:
      - $ref: '#/components/parameters/organization'
      - $ref: '#/components/parameters/database'
    post:
      operationId: undeleteDatabase
      summary: Bring back the most recently deleted database of this name
      security: [bearer: [databases], basic: [databases], {}]
      responses:
        '200': {$ref: '#/components/responses/Database'}
        '4XX': {$ref: '#/components/responses/Rejected'}
        '503': {$ref: '#/components/responses/Unfinished'}
  /v1/organizations/{organization}/databases/{database}/restore:
    parameters:
      - $ref: '#/components/parameters/organization'
      - $ref: '#/components/parameters/database'
    post:
      operationId: restoreDatabase
      summary: Restore a database in place; `undo` is the request that reverts this
      security: [bearer: [databases], basic: [databases], {}]
      requestBody: {$ref: '#/components/requestBodies/Restore'}
      responses:
        '200': {$ref: '#/components/responses/Object'}
        '4XX': {$ref: '#/components/responses/Rejected'}
        '503': {$ref: '#/components/responses/Unfinished'}
  /v1/upload:
    post:
      operationId: upload
      summary: Load the first content of a database whose seed is `database_upload`
      security: [bearer: [load], basic: [load], {}]
      requestBody: {$ref: '#/components/requestBodies/Upload'}
      responses:
        '200': {$ref: '#/components/responses/Loaded'}
        '409': {$ref: '#/components/responses/OutcomeUnknown'}
        '4XX': {$ref: '#/components/responses/Rejected'}
        '500': {$ref: '#/components/responses/Failed'}
        '503': {$ref: '#/components/responses/Unavailable'}
  /snapshot:
    post:
      operationId: snapshot
      summary: Run a checkpoint on this node, and purge the Raft log before it
      security: [basic: [snapshot], {}]
      parameters:
        - $ref: '#/components/parameters/trailing_logs'
      responses:
        '200': {description: The log was purged.}
        '204': {description: Nothing is new since the last snapshot.}
        '4XX': {$ref: '#/components/responses/Rejected'}
        '500': {$ref: '#/components/responses/Failed'}
  /reap:
    post:
      operationId: reap
      summary: Run a checkpoint on this node
      security: [basic: [snapshot], {}]
      responses:
        '200': {$ref: '#/components/responses/Reaped'}
        '4XX': {$ref: '#/components/responses/Rejected'}
        '500': {$ref: '#/components/responses/Failed'}
  /scrub:
    post:
      operationId: scrub
      summary: Verify and repair the replicas of one database on all nodes
      security: [basic: [snapshot, databases], {}]
      parameters:
        - name: database
          in: query
          description: The only database to scrub; may be `default` or `_catalog`.
          schema: {type: string}
        - name: after
          in: query
          description: The `id` of the previous response, to scrub the next database.
          schema: {type: string}
      responses:
        '200': {$ref: '#/components/responses/Scrubbed'}
        '4XX': {$ref: '#/components/responses/Rejected'}
        '503': {$ref: '#/components/responses/Unavailable'}
  /users:
    get:
      operationId: listUsers
      summary: List the users of the cluster, and those in this node's file
      security: [basic: [users], {}]
      responses:
        '200': {$ref: '#/components/responses/Object'}
        '4XX': {$ref: '#/components/responses/Rejected'}
        '503': {$ref: '#/components/responses/Unfinished'}
    post:
      operationId: addUser
      summary: Add a user to the cluster
      security: [basic: [users], {}]
      parameters:
        - {name: import, in: query, schema: {$ref: '#/components/schemas/Flag'},
          description: Accept a name that the users file still has.}
        - {name: once, in: query, schema: {$ref: '#/components/schemas/Flag'},
          description: Reject the name of a removed user too.}
      requestBody: {$ref: '#/components/requestBodies/User'}
      responses:
        '200': {$ref: '#/components/responses/Object'}
        '4XX': {$ref: '#/components/responses/Rejected'}
        '503': {$ref: '#/components/responses/Unfinished'}
  /users/{name}:
    parameters:
      - {name: name, in: path, required: true, schema: {type: string, minLength: 1}}
    patch:
      operationId: changeUser
      summary: Change the password, the permissions or the limits of a user
      security: [basic: [users], {}]
      requestBody: {$ref: '#/components/requestBodies/UserChange'}
      responses:
        '200': {$ref: '#/components/responses/Object'}
        '4XX': {$ref: '#/components/responses/Rejected'}
        '503': {$ref: '#/components/responses/Unfinished'}
    delete:
      operationId: removeUser
      summary: Remove a user, and end its work
      security: [basic: [users], {}]
      responses:
        '200': {$ref: '#/components/responses/Object'}
        '4XX': {$ref: '#/components/responses/Rejected'}
        '503': {$ref: '#/components/responses/Unfinished'}
  /statements:
    parameters:
      - {name: all, in: query, schema: {$ref: '#/components/schemas/Flag'},
        description: Cover every database that the user may see.}
    get:
      operationId: activeRequests
      summary: List active requests; those of other users need the permission `statements`
      security: [basic: [], {}]
      parameters:
        - $ref: '#/components/parameters/timeout'
        - $ref: '#/components/parameters/pretty'
      responses:
        '200': {$ref: '#/components/responses/ActiveRequests'}
        '4XX': {$ref: '#/components/responses/Rejected'}
  /statements/{id}:
    parameters:
      - {name: all, in: query, schema: {$ref: '#/components/schemas/Flag'},
        description: Cover every database that the user may see.}
    delete:
      operationId: cancelRequest
      summary: Cancel a request by its `id` or X-Request-Id; 404 if no active request matches
      security: [basic: [], {}]
      parameters:
        - {name: id, in: path, required: true, schema: {type: string, minLength: 1}}
        - $ref: '#/components/parameters/timeout'
      responses:
        '200': {description: The request was cancelled.}
        '4XX': {$ref: '#/components/responses/Rejected'}
  /statistics:
    parameters:
      - {name: all, in: query, schema: {$ref: '#/components/schemas/Flag'},
        description: "Cover all databases; also needs the permission `databases`."}
      - $ref: '#/components/parameters/timeout'
    get:
      operationId: statistics
      summary: List what each normalized statement has cost on all nodes
      security: [basic: [statements], {}]
      parameters:
        - {name: sort, in: query,
          schema: {type: string, enum: [total, calls, mean, p99, rows, errors, scans, lock, last]}}
        - {name: limit, in: query, schema: {type: integer, minimum: 1, maximum: 1000, default: 50}}
        - $ref: '#/components/parameters/pretty'
      responses:
        '200': {$ref: '#/components/responses/Statistics'}
        '4XX': {$ref: '#/components/responses/Rejected'}
    delete:
      operationId: resetStatistics
      summary: Reset the statement statistics on all nodes
      security: [basic: [statements], {}]
      responses:
        '200': {$ref: '#/components/responses/Statistics'}
        '4XX': {$ref: '#/components/responses/Rejected'}
  /readyz:
    get:
      operationId: ready
      summary: Check whether this node can serve requests
      security: [basic: [ready], {}]
      parameters:
        - $ref: '#/components/parameters/sync'
        - $ref: '#/components/parameters/noleader'
        - $ref: '#/components/parameters/freshness'
        - $ref: '#/components/parameters/timeout'
      responses:
        '200': {$ref: '#/components/responses/Readiness'}
        '4XX': {$ref: '#/components/responses/Rejected'}
        '503': {$ref: '#/components/responses/Readiness'}
  /status:
    get:
      operationId: status
      summary: Show this node's state and settings, and the cluster's health and mounts
      security: [basic: [status], {}]
      parameters:
        - $ref: '#/components/parameters/probe'
        - $ref: '#/components/parameters/key'
        - $ref: '#/components/parameters/pretty'
      responses:
        '200': {$ref: '#/components/responses/Status'}
        '4XX': {$ref: '#/components/responses/Rejected'}
  /metrics:
    get:
      operationId: metrics
      summary: Get metrics in Prometheus's text format
      security: [basic: [status], {}]
      responses:
        '200': {$ref: '#/components/responses/Text'}
        '4XX': {$ref: '#/components/responses/Rejected'}
  /debug/vars:
    get:
      operationId: variables
      summary: Get counters in Go's expvar format
      security: [basic: [status], {}]
      parameters:
        - $ref: '#/components/parameters/key'
      responses:
        '200': {$ref: '#/components/responses/Variables'}
        '4XX': {$ref: '#/components/responses/Rejected'}
  /debug/pprof:
    get:
      operationId: profile
      summary: Not implemented, for any method but POST
      security: [basic: [status], {}]
      responses:
        '4XX': {$ref: '#/components/responses/Rejected'}
        '501': {$ref: '#/components/responses/Text'}
  /wallaby/events:
    get:
      operationId: events
      summary: List the recent events of the cluster, and of the databases that the user may query
      security: [basic: [status], {}]
      responses:
        '200': {$ref: '#/components/responses/RecentEvents'}
        '4XX': {$ref: '#/components/responses/Rejected'}
  /wallaby/history:
    get:
      operationId: history
      summary: Get each node's metrics of the last 15 minutes
      security: [basic: [status], {}]
      responses:
        '200': {$ref: '#/components/responses/History'}
        '4XX': {$ref: '#/components/responses/Rejected'}
  /wallaby/archive:
    get:
      operationId: readArchive
      summary: Describe this node's archive, or read and decrypt a part of it for a command
      description: The parameters, such as `get=KEY`, and the bodies are not a public interface.
      security: [basic: [backup, databases], {}]
      responses: &relayed
        '200': {$ref: '#/components/responses/Relayed'}
        '4XX': {$ref: '#/components/responses/Rejected'}
        '500': {$ref: '#/components/responses/Failed'}
  /wallaby/archive/mark:
    parameters: [{name: key, in: query, required: true, schema: {type: string}}]
    put:
      operationId: markArchive
      summary: Store an empty object of `wallaby archive` or `wallaby verify` in the archive
      security: [basic: [snapshot, databases], {}]
      responses: *relayed
    delete:
      operationId: unmarkArchive
      summary: Delete the mark of a failed verification, or of a rejected database
      security: [basic: [snapshot, databases], {}]
      responses: *relayed
  /wallaby/image:
    get:
      operationId: pages
      summary: Download all pages of this node's database
      security: [basic: [backup], {}]
      responses:
        '200': {$ref: '#/components/responses/Pages'}
        '4XX': {$ref: '#/components/responses/Rejected'}
        '500': {$ref: '#/components/responses/Failed'}
        '503': {$ref: '#/components/responses/Unavailable'}
        '504': {$ref: '#/components/responses/TimedOut'}
  /wallaby/mount:
    post:
      operationId: mount
      summary: Connect `wallaby mount` to the leader
      description: >-
        Both bodies are streams of binary messages. They and the parameters are not a public
        interface. Writing and the lease also need the permission `mount`.
      security: [basic: [backup], {}]
      responses:
        '200':
          description: The leader's messages.
          content: {application/octet-stream: {}}
        '301':
          description: This node is not the leader.
          headers: {Location: {required: true, schema: {type: string}}}
        '4XX': {$ref: '#/components/responses/Rejected'}
        '503': {$ref: '#/components/responses/Unavailable'}
  /licenses:
    get:
      operationId: licenses
      summary: Get the licences of all linked code
      security: [basic: [status], {}]
      responses:
        '200': {$ref: '#/components/responses/Text'}
        '4XX': {$ref: '#/components/responses/Rejected'}
  /openapi.yaml:
    get:
      operationId: openapi
      summary: Get this document
      security: []
      responses:
        '200': {$ref: '#/components/responses/Description'}
        '4XX': {$ref: '#/components/responses/Rejected'}
  /console/:
    get:
      operationId: console
      summary: Open the web console; the manual is under /console/manual/
      security: [basic: [ui], {}]
      responses:
        '200': {$ref: '#/components/responses/Page'}
        '4XX': {$ref: '#/components/responses/Rejected'}
    head:
      operationId: consoleHeaders
      summary: Get the headers of the web console
      security: [basic: [ui], {}]
      responses:
        '200': {description: The console is available.}
        '4XX': {description: The request was rejected.}
  /console/user:
    get:
      operationId: consoleUser
      summary: Get the client's name and permissions, by which the console hides actions
      security: [basic: [ui], {}]
      parameters:
        - {name: database, in: query, schema: {type: string},
           description: The database to which the permissions apply.}
        - {name: login, in: query, schema: {$ref: '#/components/schemas/Flag'},
           description: Reject an anonymous client with 401 if the node has users.}
      responses:
        '200': {$ref: '#/components/responses/Object'}
        '4XX': {$ref: '#/components/responses/Rejected'}
  /:
    get:
      operationId: root
      summary: Redirect to the console, for any method
      security: []
      responses:
        '302': {description: The Location header names the console.}
        '4XX': {$ref: '#/components/responses/Rejected'}
