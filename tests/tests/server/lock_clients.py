"""Clients that compete for redis-py's own locks, two on each store. See `locks.rs`.

Arguments: the ports of the stores. Each line of the input starts a new phase, and its end stops the clients.
Each line of the output is a call: phase, store, lock, token, action, outcome, start, end and lifetime.
The last three are in microseconds, on the monotonic clock.
"""

import itertools
import random
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import redis
from redis.backoff import NoBackoff
from redis.exceptions import ConnectionError, LockNotOwnedError, ResponseError, TimeoutError, TryAgainError
from redis.retry import Retry

PORTS = [int(port) for port in sys.argv[1:]]

# In seconds. `short` expires often, `medium` outlasts an election, and `long` is held through all faults.
LIFETIMES = {"short": 0.125, "medium": 1.5, "long": 1800}

phase = 0
tokens = itertools.count()
printing = threading.Lock()
stopped = threading.Event()


def connect(store):
    return redis.Redis(host="127.0.0.1", port=PORTS[store], socket_timeout=10, retry=Retry(NoBackoff(), 0))


class Attempt:
    """A `Lock` with a token of its own, whose calls are printed."""

    def __init__(self, client, store, name):
        self.store, self.name, self.token = store, name, str(next(tokens))
        self.lock = client.lock(name, timeout=LIFETIMES[name], blocking=False)

    def call(self, action):
        lock, lifetime = self.lock, LIFETIMES[self.name]
        call = {
            "acquire": lambda: lock.acquire(token=self.token),
            "extend": lambda: lock.extend(lifetime),
            "replace": lambda: lock.extend(lifetime, replace_ttl=True),
            "reacquire": lock.reacquire,
            "release": lambda: lock.release() is None,
            "abandon": lambda: True,
        }[action]

        first_phase, start = phase, time.monotonic_ns() // 1000
        try:
            outcome = "done" if call() else "refused"
        except LockNotOwnedError:
            outcome = "refused"
        except (ConnectionError, TimeoutError, TryAgainError):
            outcome = "unknown"
        except ResponseError as error:
            if not str(error).startswith(("UNKNOWN ", "BUSY ")):
                raise
            outcome = "unknown"
        end = time.monotonic_ns() // 1000

        with printing:
            fields = first_phase, self.store, self.name, self.token, action, outcome, start, end, int(lifetime * 1e6)
            print(*fields, flush=True)
        return outcome == "done"


def compete(store, seed):
    rng, client = random.Random(seed), connect(store)
    while not stopped.wait(rng.uniform(0, 0.02)):
        attempt = Attempt(client, store, rng.choice(list(LIFETIMES)))
        if not attempt.call("acquire"):
            continue
        actions = rng.choices(["extend", "replace", "reacquire"], k=rng.randrange(3))
        actions.append("abandon" if attempt.name == "short" and rng.random() < 0.3 else "release")
        for action in actions:
            time.sleep(rng.uniform(0, 0.03))
            if not attempt.call(action):
                break


def run_or_stop(task, *args):
    try:
        task(*args)
    finally:
        stopped.set()


def count_phases():
    global phase
    for _ in sys.stdin:
        phase += 1


# An attempt with an unknown outcome may have taken the lock, so the next one deletes it first.
client = connect(0)
while not (keeper := Attempt(client, 0, "long")).call("acquire"):
    client.delete("long")

threading.Thread(target=run_or_stop, args=[count_phases], daemon=True).start()
with ThreadPoolExecutor(2 * len(PORTS)) as pool:
    for done in [pool.submit(run_or_stop, compete, n % len(PORTS), n) for n in range(2 * len(PORTS))]:
        done.result()

# The store may have restarted since the last call.
client.connection_pool.disconnect()
keeper.call("release")
