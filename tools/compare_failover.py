#!/usr/bin/python3
"""Measures a failover of Wallaby, or of PostgreSQL with Patroni, for src/manual/comparison.md.

    apt-get install postgresql patroni etcd-server python3-etcd python3-psycopg2
    tools/compare_failover.py defaults|fastest|postgres-only|PATH_OF_WALLABY [RUNS]

Each run starts three new nodes on this machine. One client inserts numbered rows, and moves to the
next node after an error. The leader's processes get SIGKILL at a random time. The script prints how
long the next write took to be acknowledged, and how many acknowledged rows are missing.

etcd has one member, which survives, so Patroni never waits for an election in etcd. Run the script
as an ordinary user, because PostgreSQL rejects root. It needs Python 3.11.
"""

import contextlib
import glob
import http.client
import itertools
import json
import os
import random
import statistics
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor

import psutil
import psycopg2

# These are the minimums in Patroni's documentation of its dynamic configuration.
FASTEST = dict(ttl=20, loop_wait=1, retry_timeout=3, primary_start_timeout=0, synchronous_mode=True)
SETTINGS = {"defaults": {}, "fastest": FASTEST, "postgres-only": FASTEST}
ERRORS = (OSError, http.client.HTTPException, psycopg2.Error)
HEADERS = {"Content-Type": "application/json"}
NODES = range(3)
# An address of its own lets the script run beside other servers, and beside itself.
HOST = f"127.1.{os.getpid() // 250 % 250}.{os.getpid() % 250 + 1}"


def request(port, path, body=None):
    with contextlib.closing(http.client.HTTPConnection(HOST, port, timeout=2)) as connection:
        connection.request("POST" if body else "GET", path, body, HEADERS)
        response = connection.getresponse()
        if response.status != 200:
            raise OSError(f"{path} returned status {response.status}")
        return json.load(response)


def start(*command):
    return psutil.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)


def kill(processes):
    for process in processes:
        with contextlib.suppress(psutil.NoSuchProcess):
            process.kill()


def wait(condition):
    deadline = time.monotonic() + 180
    while time.monotonic() < deadline:
        with contextlib.suppress(*ERRORS):
            if result := condition():
                return result
        time.sleep(0.5)
    sys.exit("the cluster did not become ready within 180 seconds")


class Wallaby:
    def __init__(self, binary):
        peers = [f"{HOST}:{14010 + node}" for node in NODES]
        self.servers = [
            start(binary, "serve", "-node-id", str(node), "-http-addr", f"{HOST}:{14000 + node}",
                  "-raft-addr", peers[node], "-join", ",".join(peers), "-bootstrap-expect", "3",
                  f"data{node}")
            for node in NODES
        ]

    def sql(self, node, statement):
        response = request(14000 + node, "/db/request?level=strong", json.dumps([statement]))
        if "error" in response or "error" in response["results"][0]:
            raise OSError(response)
        return response["results"][0].get("values")

    def leader(self):
        return next(int(id) for id, node in request(14000, "/nodes").items() if node["leader"])

    def is_ready(self):
        nodes = request(14000, "/nodes").values()
        voters = sum(node["voter"] and node["reachable"] for node in nodes)
        return voters == 3 and any(node["leader"] for node in nodes)

    def victims(self, node):
        return [self.servers[node]]

    def processes(self):
        return self.servers


class Patroni:
    def __init__(self, mode):
        self.mode, self.servers, self.connections = mode, [], {}
        url = f"http://{HOST}:14020"
        self.etcd = start("etcd", "--listen-client-urls", url, "--advertise-client-urls", url,
                          "--listen-peer-urls", f"http://{HOST}:14021")
        for node in NODES:
            api, address = f"{HOST}:{14010 + node}", f"{HOST}:{14000 + node}"
            postgresql = {
                "listen": address,
                "connect_address": address,
                "data_dir": os.path.abspath(f"data{node}"),
                "pgpass": os.path.abspath(f"pgpass{node}"),
                "bin_dir": max(glob.glob("/usr/lib/postgresql/*/bin")),
                "authentication": {it: {"username": it} for it in ("superuser", "replication")},
                # With the default type, a killed server would leave its files in /dev/shm.
                "parameters": {"unix_socket_directories": os.getcwd(),
                               "dynamic_shared_memory_type": "mmap"},
                "pg_hba": [f"host {name} all 127.0.0.0/8 trust" for name in ("all", "replication")],
                "basebackup": {"checkpoint": "fast"},
            }
            with open(f"{node}.yml", "w") as file:
                json.dump({"scope": "failover", "name": f"node{node}", "postgresql": postgresql,
                           "restapi": {"listen": api, "connect_address": api},
                           "etcd3": {"host": f"{HOST}:14020"},
                           "bootstrap": {"dcs": {"postgresql": {}, **SETTINGS[mode]}}}, file)
            self.servers.append(start("patroni", f"{node}.yml"))

    def sql(self, node, statement):
        if node not in self.connections or self.connections[node].closed:
            url = f"postgresql://superuser@{HOST}:{14000 + node}/postgres?connect_timeout=2"
            self.connections[node] = psycopg2.connect(url)
            self.connections[node].autocommit = True
        with self.connections[node].cursor() as cursor:
            cursor.execute(statement)
            return cursor.description and cursor.fetchall()

    def leader(self):
        query = "SELECT pg_is_in_recovery()"
        return next(node for node in NODES if not self.sql(node, query)[0][0])

    def is_ready(self):
        query = "SELECT sync_state FROM pg_stat_replication WHERE state = 'streaming' ORDER BY 1"
        expected = [("async",), ("async" if self.mode == "defaults" else "sync",)]
        return self.sql(self.leader(), query) == expected

    def postgres(self, node):
        # Patroni detaches PostgreSQL, so that is not among its children.
        with contextlib.suppress(OSError, psutil.Error), open(f"data{node}/postmaster.pid") as file:
            postmaster = psutil.Process(abs(int(file.readline())))
            if os.path.samefile(postmaster.cwd(), f"data{node}"):
                return [postmaster, *postmaster.children()]
        return []

    def victims(self, node):
        return ([] if self.mode == "postgres-only" else [self.servers[node]]) + self.postgres(node)

    def processes(self):
        yield from psutil.Process().children(recursive=True)
        for node in NODES:
            yield from self.postgres(node)


def measure(cluster):
    wait(cluster.is_ready)
    node = cluster.leader()
    cluster.sql(node, "CREATE TABLE item (id INTEGER PRIMARY KEY)")

    def kill_leader():
        # The range covers a whole period of Patroni's loop, which renews the leader's lease.
        time.sleep(random.uniform(5, 15))
        victims = cluster.victims(cluster.leader())
        killed_at = time.monotonic()
        kill(victims)
        return killed_at

    killing = ThreadPoolExecutor().submit(kill_leader)
    acknowledged = set()
    for row in itertools.count():
        killed_at = killing.done() and killing.result()
        try:
            cluster.sql(node, f"INSERT INTO item VALUES ({row})")
            acknowledged.add(row)
            if killed_at:
                break
        except ERRORS:
            if killed_at and time.monotonic() > killed_at + 120:
                raise
            node = (node + 1) % 3
        time.sleep(0.02)
    seconds = time.monotonic() - killed_at
    lost = acknowledged - {row for row, in cluster.sql(node, "SELECT id FROM item")}
    print(f"{seconds:.2f} s; {len(lost)} of {len(acknowledged)} acknowledged writes lost; "
          f"load average {os.getloadavg()[0]:.1f}", flush=True)
    return seconds


def main(system, runs="5"):
    binary, times = os.path.abspath(system), []
    for _ in range(int(runs)):
        with tempfile.TemporaryDirectory() as directory, contextlib.chdir(directory):
            cluster = Patroni(system) if system in SETTINGS else Wallaby(binary)
            try:
                times.append(measure(cluster))
            finally:
                kill(cluster.processes())
                time.sleep(1)
    print(f"median {statistics.median(times):.2f} s, from {min(times):.2f} to {max(times):.2f} s")


if len(sys.argv) not in (2, 3) or os.geteuid() == 0:
    sys.exit(__doc__)
main(*sys.argv[1:])
