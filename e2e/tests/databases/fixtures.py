"""Database servers with default settings, and nodes that can go silent.

Each belongs to a test, writes to its log, and ends with it. `run.py` provides the private network.
"""

import itertools
import os
import re
import shutil
import signal
import socket
import sqlite3
import subprocess
import sys
import tempfile
from contextlib import closing, contextmanager
from glob import glob
from pathlib import Path

import psycopg
import pymysql

import harness

# The address at which both the test and its nodes reach the databases and the Writer.
HOST = "10.89.0.1"
# The servers refuse to run as root.
SERVER_USER = "nobody"
CHANGE_GUIDE = "docs/guides/change-a-database.md"
COPIED_SCRIPTS = Path(__file__).with_name("released")
PACKAGES = ("postgresql pgbouncer mariadb-server-core mariadb-client iproute2 nftables jq "
            "ruby-rails ruby-pg puma php-cli php-pgsql php-laravel-framework")
MARIADB_PROGRAMS = {"mysqld": "mariadbd", "mysql": "mariadb", "mysqldump": "mariadb-dump"}
PORTS = itertools.count(15000)
NODE_NUMBERS = itertools.cycle(range(2, 255))


def program(name):
    """Returns the path of a program, or says what to install."""
    directories = [os.environ["PATH"], "/usr/sbin", *sorted(glob("/usr/lib/postgresql/*/bin"), reverse=True)]
    if path := shutil.which(name, path=":".join(directories)):
        return path
    sys.exit(f"{name} is missing (on Debian: apt-get install {PACKAGES})")


def require_programs():
    for name in ["postgres", "pgbouncer", "ip", "nft", "jq", "rails", "puma", "php"]:
        program(name)
    for name in MARIADB_PROGRAMS:
        MySQL.program(name)


def run(*command, **options):
    """Returns the output of a command that must succeed."""
    result = subprocess.run(command, cwd="/", capture_output=True, text=True, **options)
    if result.returncode != 0:
        raise RuntimeError(f"{command} failed: {result.stdout}{result.stderr}")
    return result.stdout


def is_listening(port, host=HOST):
    with socket.socket() as client:
        return client.connect_ex((host, port)) == 0


def code_blocks(page, heading):
    return re.findall(r"(?s)```\w+\n(.*?)```", harness.page_section(page, heading))


def positions_of(db, locking=""):
    rows = db.query(f"SELECT name, position FROM pyramid_positions {locking}")
    return {name.decode() if isinstance(name, bytes) else name: position for name, position in rows}


class TestCase(harness.TestCase):
    # Several tests share each core, and most polls open a connection or start a program.
    deadline_seconds = 300
    poll_seconds = 0.25

    def setUp(self):
        self.assertEqual(os.getpid(), 1, "start these tests with `make databases-test`, which gives them a private network")
        run(program("ip"), "-batch", "-", input=f"link set lo up\naddress replace {HOST} dev lo\n")
        super().setUp()
        self.directory.chmod(0o711)
        # MariaDB names temporary files after its process id, which parallel tests can share.
        os.environ["TMPDIR"] = str(self.directory)

    def start_dev_for_nodes(self, *flags, **options):
        """Starts a Writer and a pusher that are also reachable at HOST, on ports 7400 and 7410."""
        return self.start_dev(f"--listen={HOST}:7400", "--local-listen=0.0.0.0:7410", "--expose", f"--allow-host={HOST}", *flags, **options)

    def start_supervised(self, *command, **options):
        """Starts a program again whenever it exits. Returns a script that kills it."""
        supervise = 'while true; do "$@" & echo $! >pid; wait $!; done'
        supervisor = self.start("sh", "-c", supervise, "sh", *command, start_new_session=True, **options)
        self.addCleanup(os.killpg, supervisor.pid, signal.SIGKILL)
        restart = self.directory / "restart.sh"
        restart.write_text("#!/bin/sh\npid=$(cat pid)\nkill -9 $pid\nwhile kill -0 $pid; do sleep 0.01; done\n")
        restart.chmod(0o755)
        return restart

    def rename(self, db, old, new):
        """Replaces a prefix of the stored cursors. On PostgreSQL, it uses the script that users have copied from the guide."""
        is_copied = db.dialect == "postgresql"
        commands = (COPIED_SCRIPTS / "rename.txt").read_text() if is_copied else code_blocks(CHANGE_GUIDE, "Without PostgreSQL")[1]
        commands = re.sub("old=.*\nnew=.*", f"old={old}\nnew={new}", commands)
        self.run_command("sh", "-ec", commands, check=True)
        db.run_script((self.directory / "rename.sql").read_text())

    def server_directory(self):
        directory = Path(tempfile.mkdtemp(dir=self.directory))
        shutil.chown(directory, SERVER_USER)
        return directory

    def wait_started(self, process, is_ready):
        self.until(f"{process.args} is ready", lambda: process.poll() is not None or is_ready())
        self.assertIsNone(process.poll(), f"{process.args} has exited\n{self.logged()[-3000:]}")


class Node:
    """A machine with a loopback interface of its own, and one link to HOST."""

    def __init__(self, test):
        number = next(NODE_NUMBERS)
        self.test = test
        self.name = f"node{number}"
        self.address = f"10.89.0.{number}"
        self.owner = test.start("unshare", "--net", "sh", "-c", "echo && exec sleep infinity", stdout=subprocess.PIPE)
        self.owner.stdout.readline()
        self.enter = ["nsenter", f"--net=/proc/{self.owner.pid}/ns/net"]
        ip = program("ip")
        run(ip, "-batch", "-", input=f"""
            link add name {self.name} up type veth peer name eth0 netns {self.owner.pid}
            route add {self.address} dev {self.name}""")
        run(*self.enter, ip, "-batch", "-", input=f"""
            link set lo up
            link set eth0 up
            address add {self.address}/24 dev eth0""")

    def start(self, *command, **options):
        return self.test.start(*self.enter, *command, **options)

    def start_python(self, *arguments, **options):
        return self.start(sys.executable, *arguments, **options)

    def is_listening(self, port):
        return bool(self.local_ports(f"state listening sport = {port}"))

    def local_ports(self, condition):
        sockets = run(*self.enter, "ss", "--tcp", "--numeric", "--no-header", *condition.split())
        return [line.split()[2].rpartition(":")[2] for line in sockets.splitlines()]

    def silence(self):
        """Drops all packets from and to the node. Its processes continue, and no peer sees a connection end."""
        self.drop_packets(incoming="", outgoing="")

    def silence_connections(self, server_port):
        """Drops the packets of the existing connections to a server, as if it had vanished. Returns their number."""
        ports = self.local_ports(f"state established dport = {server_port}")
        for port in ports:
            self.drop_packets(incoming=f"tcp dport {port}", outgoing=f"tcp sport {port}")
        return len(ports)

    def drop_packets(self, incoming, outgoing):
        # Each receiver drops them. A sender would notice the drop, and its TCP would not time out as usual.
        table = f"table ip {self.name} {{ chain input {{ type filter hook input priority 0; %s drop; }}; }}"
        nft = program("nft")
        run(*self.enter, nft, table % f"iif eth0 {incoming}")
        run(nft, table % f"iif {self.name} {outgoing}")

    def reconnect(self):
        delete = [program("nft"), f"delete table ip {self.name}"]
        run(*self.enter, *delete)
        run(*delete)


@contextmanager
def postgresql_template():
    """Initialises one data directory for all tests, because a copy is much cheaper."""
    with tempfile.TemporaryDirectory() as data:
        shutil.chown(data, SERVER_USER)
        run(program("initdb"), "--no-sync", "--auth=trust", "--username=postgres", "--locale=C.UTF-8", data, user=SERVER_USER)
        Path(data, "pg_hba.conf").write_text("host all,replication all all trust\n")
        os.environ["POSTGRESQL_TEMPLATE"] = data
        yield


class PostgreSQL:
    """A server whose databases belong to `app`, a role without any privileges."""

    def __init__(self, test, **settings):
        self.test = test
        self.port = next(PORTS)
        self.admin = PostgreSQLDatabase(self, "postgres", role="postgres")
        data = self.new_data_directory()
        (data / "postgresql.auto.conf").write_text("".join(f"{name} = '{value}'\n" for name, value in settings.items()))
        self.start(data)
        self.admin.query("CREATE ROLE app LOGIN")

    def new_data_directory(self):
        data = self.test.server_directory()
        run("cp", "--archive", "--no-target-directory", os.environ["POSTGRESQL_TEMPLATE"], data)
        return data

    def start(self, data):
        Path(os.environ["POSTGRESQL_STARTED"]).touch()  # `run.py` repeats only such tests with the next version.
        self.data = data
        self.process = self.test.start(program("postgres"), "-D", data, "-h", HOST, "-p", str(self.port), "-k", "", user=SERVER_USER)
        self.test.addCleanup(self.crash)
        self.test.wait_started(self.process, lambda: psycopg.pq.PGconn.ping(self.admin.url.encode()) == psycopg.pq.Ping.OK)

    def crash(self):
        self.process.send_signal(signal.SIGQUIT)
        self.process.wait()

    def create_database(self, name="shop"):
        self.admin.query(f"CREATE DATABASE {name} OWNER app")
        return PostgreSQLDatabase(self, name)

    def upgrade(self):
        """Moves the data into a new cluster with pg_upgrade, which also accepts the same version."""
        self.process.send_signal(signal.SIGINT)
        self.process.wait()
        data = self.new_data_directory()
        for it in [self.data, data]:
            (it / "pg_hba.conf").write_text("local all all trust\nhost all,replication all all trust\n")
        programs = Path(program("postgres")).resolve().parent
        subprocess.run([programs / "pg_upgrade", "--username=postgres", f"--old-bindir={programs}", f"--new-bindir={programs}", f"--old-datadir={self.data}",
                        f"--new-datadir={data}"], cwd=self.test.server_directory(), user=SERVER_USER, stdout=self.test.log, check=True)
        self.start(data)

    def move_logically(self, name="shop"):
        """Returns a database on a new server, into which logical replication has copied all rows. It needs `wal_level`."""
        source, server = PostgreSQLDatabase(self, name, role="postgres"), PostgreSQL(self.test, wal_level="logical")
        moved = server.create_database(name)
        target = PostgreSQLDatabase(server, name, role="postgres")
        target.run_script(run(program("pg_dump"), "--schema-only", "--no-publications", "--no-subscriptions", source.url))
        source.query(f"CREATE PUBLICATION to_{server.port} FOR ALL TABLES")
        target.query(f"CREATE SUBSCRIPTION move CONNECTION '{source.url}' PUBLICATION to_{server.port}")
        self.test.until("all tables are copied", lambda: target.value("SELECT every(srsubstate = 'r') FROM pg_subscription_rel"))
        return moved

    def end_move(self, moved):
        """Waits until `moved` has all changes, and ends the replication."""
        end = self.admin.value("SELECT pg_current_wal_lsn()::text")
        self.test.until("the move is complete", lambda: self.admin.value("SELECT every(confirmed_flush_lsn >= %s::pg_lsn) FROM pg_replication_slots", [end]))
        PostgreSQLDatabase(moved.server, moved.name, role="postgres").query("DROP SUBSCRIPTION move")

    def lagging_standby(self):
        """Returns a physical standby that has all commits until now, and receives no later ones."""
        data = self.test.server_directory()
        run(program("pg_basebackup"), "--dbname", self.admin.url, "--checkpoint=fast", "--no-sync", "--pgdata", data, user=SERVER_USER)
        (data / "standby.signal").touch()
        shutil.chown(data / "standby.signal", SERVER_USER)
        return data

    def fail_over(self, standby):
        """Crashes the server, and promotes the standby at the same address."""
        self.crash()
        self.start(standby)
        self.promote()

    def promote(self):
        self.test.assertTrue(self.admin.value(f"SELECT pg_promote(wait_seconds => {harness.DEADLINE_SECONDS})"))


class StreamingStandby(PostgreSQL):
    """A running standby with a port of its own, which follows a primary asynchronously."""

    def __init__(self, primary):
        self.test = primary.test
        self.primary = primary
        self.port = next(PORTS)
        self.admin = PostgreSQLDatabase(self, "postgres", role="postgres")
        data = primary.lagging_standby()
        (data / "postgresql.auto.conf").write_text(f"primary_conninfo = '{primary.admin.url}'\n")
        self.start(data)

    def fall_behind(self):
        """Receives all commits until now, and no later ones."""
        end = self.primary.admin.value("SELECT pg_current_wal_flush_lsn()::text")
        self.test.until("the standby has caught up", lambda: self.admin.value("SELECT pg_last_wal_replay_lsn() >= %s::pg_lsn", [end]))
        self.admin.run_script("ALTER SYSTEM SET primary_conninfo = ''; SELECT pg_reload_conf()")
        self.test.until("the replication has ended", lambda: not self.admin.query("SELECT 1 FROM pg_stat_wal_receiver"))


class Database:
    """A database whose queries continue to work after a failover, because each has its own connection."""

    def query(self, statement, parameters=None):
        with self.connect() as connection, connection.cursor() as cursor:
            cursor.execute(statement, parameters)
            return list(cursor.fetchall()) if cursor.description else []

    def value(self, statement, parameters=None):
        [[value]] = self.query(statement, parameters)
        return value

    def migrate(self):
        """Applies the output of `pyramid sql`."""
        self.run_script(run("pyramid", "sql", self.dialect))

    def environment(self, **variables):
        return os.environ | {"DATABASE_URL": self.url} | variables


class PostgreSQLDatabase(Database):
    dialect = "postgresql"

    def __init__(self, server, name, role="app"):
        self.server = server
        self.name = name
        self.url = f"postgresql://{role}@{HOST}:{server.port}/{name}"

    def connect(self, autocommit=True):
        return psycopg.connect(self.url, autocommit=autocommit)

    def run_script(self, script):
        return run(program("psql"), "--no-psqlrc", "--quiet", "--set=ON_ERROR_STOP=1", self.url, input=script)

    def dump(self):
        """Returns a script that restores the current contents."""
        return run(program("pg_dump"), "--clean", "--if-exists", self.url)


class PgBouncer:
    """A pooler in transaction mode for all databases of a server."""

    def __init__(self, test, server):
        self.port = next(PORTS)
        self.settings = test.server_directory() / "pgbouncer.ini"
        self.configure(server)
        self.process = test.start(program("pgbouncer"), self.settings, user=SERVER_USER)
        test.wait_started(self.process, lambda: is_listening(self.port))

    def configure(self, server):
        self.settings.write_text("\n".join([
            "[databases]",
            f"* = host={HOST} port={server.port} user=app",
            "[pgbouncer]",
            f"listen_addr = {HOST}",
            f"listen_port = {self.port}",
            "unix_socket_dir =",
            "auth_type = any",
            "pool_mode = transaction",
        ]))

    def switch_to(self, server):
        """Sends new transactions to another server, and keeps the connections of the clients."""
        self.configure(server)
        self.process.send_signal(signal.SIGHUP)

    def database(self, name="shop"):
        return PostgreSQLDatabase(self, name)


class MySQL:
    """MariaDB, or the installation of MySQL in the directory that the variable MYSQL names."""

    def __init__(self, test):
        self.test = test
        self.port = next(PORTS)
        self.admin = MySQLDatabase(self, "mysql", user="admin")
        self.accounts = test.directory / f"accounts-{self.port}.sql"
        self.accounts.write_text("CREATE USER IF NOT EXISTS admin, app;\nGRANT ALL ON *.* TO admin WITH GRANT OPTION;\n")
        data = test.server_directory()
        if os.environ.get("MYSQL"):
            run(self.program("mysqld"), "--no-defaults", "--initialize-insecure", "--user=root", f"--datadir={data}")
        else:
            run(program("mariadb-install-db"), "--no-defaults", "--skip-test-db", "--skip-name-resolve", f"--datadir={data}")
        self.start(data)

    @staticmethod
    def program(name):
        if installation := os.environ.get("MYSQL"):
            return Path(installation) / "bin" / name
        return program(MARIADB_PROGRAMS[name])

    def start(self, data):
        self.data = data
        self.process = self.test.start(
            self.program("mysqld"), "--no-defaults", "--user=root", f"--datadir={data}", f"--init-file={self.accounts}",
            f"--bind-address={HOST}", f"--port={self.port}", "--socket=socket", "--skip-name-resolve", "--loose-mysqlx=OFF")
        self.test.wait_started(self.process, lambda: is_listening(self.port))
        self.admin.query("SELECT 1")

    def crash(self):
        self.process.kill()
        self.process.wait()

    def create_database(self, name="shop"):
        # This is the default of MySQL, and of Debian's configuration of MariaDB.
        self.admin.query(f"CREATE DATABASE {name} CHARACTER SET utf8mb4")
        self.admin.query(f"GRANT ALL ON {name}.* TO app")
        return MySQLDatabase(self, name)

    def lagging_standby(self):
        """Returns a snapshot of the disk, which has all commits until now."""
        data = self.test.server_directory()
        self.process.send_signal(signal.SIGSTOP)
        os.waitid(os.P_PID, self.process.pid, os.WSTOPPED)
        shutil.copytree(self.data, data, dirs_exist_ok=True, ignore=shutil.ignore_patterns("socket*"))
        self.process.send_signal(signal.SIGCONT)
        return data

    def fail_over(self, standby):
        """Crashes the server, and starts the standby at the same address."""
        self.crash()
        self.start(standby)


class MySQLDatabase(Database):
    dialect = "mysql"

    def __init__(self, server, name, user="app"):
        self.server = server
        self.name = name
        self.user = user
        self.url = f"mysql://{user}@{HOST}:{server.port}/{name}"
        self.client_flags = ["--no-defaults", f"--host={HOST}", f"--port={server.port}", "--default-character-set=utf8mb4"]

    def connect(self, autocommit=True):
        return pymysql.connect(host=HOST, port=self.server.port, user=self.user, database=self.name, autocommit=autocommit)

    def run_script(self, script):
        return run(MySQL.program("mysql"), *self.client_flags, f"--user={self.user}", self.name, input=script)

    def dump(self):
        """Returns a script that restores the current contents."""
        return run(MySQL.program("mysqldump"), *self.client_flags, "--user=admin", "--single-transaction", "--hex-blob",
                   "--loose-set-gtid-purged=OFF", self.name)


class SQLiteDatabase(Database):
    dialect = "sqlite"

    def __init__(self, path):
        self.url = path.as_uri()

    def connect(self):
        return closing(sqlite3.connect(self.url, uri=True, isolation_level=None, timeout=harness.DEADLINE_SECONDS))

    def query(self, statement, parameters=None):
        with self.connect() as connection:
            return connection.execute(statement, parameters or []).fetchall()

    def run_script(self, script):
        with self.connect() as connection:
            connection.executescript(script)
