#!/usr/bin/env bash
# The workload for which the compiler optimizes the packages. Code that it never runs is optimized
# for size, so it should use every path whose speed matters.
#
# Usage: workload.sh WALLABY LEADER_URL FOLLOWER_URL HTTPS_URL CERTIFICATE
#
# It writes files to the current directory. The cluster must be empty, and let everyone add users.
set -euo pipefail
wallaby=$1
leader=$2
follower=$3
https=$4
certificate=$5
export WALLABY_HOST=$leader
credentials=()

request() {
    curl --disable --no-progress-meter --fail --max-time 300 --cacert "$certificate" \
        "${credentials[@]}" "$@"
}

# send COUNT CONNECTIONS URL [BODY]
send() {
    # curl repeats a request for each number in the fragment, and does not send the fragment.
    request --fail-early --parallel --parallel-immediate --parallel-max "$2" \
        --header 'Content-Type: application/json' ${4:+--data-binary "$4"} "$3#[1-$1]" >replies
    if grep --max-count=1 --only-matching '"error".\{0,200\}' replies >&2; then
        echo "workload: a request to $3 failed" >&2
        return 1
    fi
}

# step SQL: a statement of libSQL's protocol, with one argument.
step() {
    echo "{\"sql\":\"$1\",\"args\":[{\"type\":\"integer\",\"value\":\"77\"}],\"want_rows\":true}"
}

# pipeline SQL
pipeline() {
    echo "{\"requests\":[{\"type\":\"execute\",\"stmt\":$(step "$1")},{\"type\":\"close\"}]}"
}

# small_requests URL COUNT
small_requests() {
    local read='SELECT id, name, price FROM orders WHERE id = ?'
    local write="INSERT INTO events(number, note) VALUES(?, 'viewed')"
    local connections
    for connections in 1 32; do
        local count=$(($2 * (connections == 1 ? 1 : 4)))
        send "$count" "$connections" "$1/db/query" "[[\"$read\", 77]]"
        send "$count" "$connections" "$1/db/query?level=weak" "[[\"$read\", 77]]"
        send "$count" "$connections" "$1/db/request?associative" "[[\"$read\", 77]]"
        send "$count" "$connections" "$1/v3/pipeline" "$(pipeline "$read")"
        send "$count" "$connections" "$1/db/execute" "[[\"$write\", 77]]"
        send "$count" "$connections" "$1/v3/pipeline" "$(pipeline "$write")"
    done
    send "$2" 8 "$1/db/query?level=none&q=SELECT+*+FROM+orders+LIMIT+50"
    send "$2" 8 "$1/v3/cursor" "{\"batch\":{\"steps\":[{\"stmt\":$(step "$read")}]}}"
    send "$2" 8 "$1/db/execute?queue" "[[\"$write\", 77]]"
}

# transactions URL COUNT
transactions() {
    for _ in $(seq "$2"); do
        echo "BEGIN; SELECT price FROM orders WHERE id = $RANDOM;"
        echo "UPDATE orders SET price = price + 1 WHERE id = $RANDOM; COMMIT;"
    done | "$wallaby" shell --host "$1/" >/dev/null
}

large_results() {
    local read='SELECT * FROM orders WHERE id > ? LIMIT 20000'
    send 3 1 "$leader/db/query" "[[\"$read\", 77]]"
    send 3 1 "$follower/db/query?level=weak&associative" "[[\"$read\", 77]]"
    send 3 1 "$leader/v3/pipeline" "$(pipeline "$read")"
    "$wallaby" shell --table 'SELECT * FROM orders LIMIT 20000' >/dev/null
    "$wallaby" shell --csv 'SELECT * FROM orders LIMIT 20000' >/dev/null
    "$wallaby" shell "SELECT count(*), sum(instr(name, 'A')), max(replace(name, 'A', 'B'))
        FROM orders WHERE name LIKE '%ABC%' OR name LIKE '%A%' OR name REGEXP 'B[0-9]+C'"
    read='SELECT randomblob(1000) FROM generate_series(?, 5000)'
    send 3 1 "$leader/db/query" "[[\"$read\", 77]]"
    send 3 1 "$leader/v3/pipeline" "$(pipeline "$read")"
}

large_writes() {
    local row="[\"INSERT INTO events(number, note) VALUES(?, ?)\", 77, \"viewed\"]"
    echo "[$(seq 5000 | sed "s/.*/$row/" | paste --serial --delimiters=,)]" >statements.json
    send 3 1 "$leader/db/execute?transaction" @statements.json
    "$wallaby" shell "UPDATE orders SET price = price + 1; UPDATE orders SET name = lower(name);
        DELETE FROM orders WHERE id % 2 = 0; VACUUM"
}

vector_search() {
    "$wallaby" shell "CREATE TABLE points(id INTEGER PRIMARY KEY, place F32_BLOB(128));
        CREATE INDEX points_by_place ON points(libsql_vector_idx(place));
        INSERT INTO points SELECT value, vector32('[' || value || ',$(seq -s, 127)]')
            FROM generate_series(1, 2000)"
    send 20 1 "$leader/db/query" \
        "[[\"SELECT id FROM vector_top_k('points_by_place', ?, 10)\", \"[$(seq -s, 128)]\"]]"
}

change_feed() {
    "$wallaby" changes enable --database tenant
    small_requests "$leader/d/tenant" 100
    transactions "$leader/d/tenant" 100
    send 5 1 "$leader/d/tenant/db/changes?from=start"
}

logins() {
    local password token
    password=$("$wallaby" user add app --perms query,execute --generate | sed -n 's/^Password: //p')
    token=$("$wallaby" token create default)
    local credentials=(--user "app:$password")
    small_requests "$https" 100
    send 3 1 "$https/db/query?level=none&q=SELECT+*+FROM+orders+LIMIT+20000"
    credentials=(--oauth2-bearer "$token")
    small_requests "$leader" 100
    request --header 'Connection: close' "$https/readyz#[1-200]" "$leader/readyz#[1-200]" >replies
}

transfers() {
    local format
    for format in csv jsonl; do
        "$wallaby" export orders --output "orders_$format.$format"
        "$wallaby" import "orders_$format.$format"
    done
    request --output backup.db "$leader/db/backup"
    "$wallaby" inspect verify backup.db
    "$wallaby" restore backup.db --tables orders --yes
    send 1 1 "$leader/db/backup?fmt=sql&compress&tables=orders"
    "$wallaby" database create tenant
    "$wallaby" import --database tenant backup.db
}

# `status --wait` would not end, because it warns that only one node has HTTPS.
request --fail-early --retry 60 --retry-delay 1 {"$leader","$follower","$https"}/readyz >replies
"$wallaby" shell "
    CREATE TABLE orders(id INTEGER PRIMARY KEY, name TEXT, price REAL, placed DATETIME, key BLOB);
    CREATE INDEX orders_by_name ON orders(name);
    CREATE TABLE events(id INTEGER PRIMARY KEY, number INTEGER, note TEXT);
    INSERT INTO orders SELECT value, 'order \"' || hex(randomblob(12)) || '\"',
        value % 9973 / 100.0, datetime(1700000000 + value * 60, 'unixepoch'), randomblob(16)
        FROM generate_series(1, 100000)"
small_requests "$leader" 400
transactions "$leader" 400
small_requests "$follower" 100
transactions "$follower" 100
logins
large_results
large_writes
vector_search
transfers
change_feed
send 100 1 "$leader/status"
send 100 1 "$leader/metrics"
