#!/usr/bin/env python3
"""Runs a shell command under write load, and checks the flags service.

Run it with `cluster.sh exec`. Like a client of the Service, it writes only to ready endpoints, five
times a second to each. After the command, it waits for the workload to settle. Every ready pod must
then have every write that was acknowledged in this or an earlier phase.
"""

import argparse
import collections
import http.client
import json
import os
import pathlib
import subprocess
import sys
import threading
import time
import uuid

API_PORT, HTTP_PORT, METRICS_PORT = 8001, 8080, 9464
WRITE_INTERVAL = 0.2
# The number of consecutive seconds for which the workload must be settled.
SETTLED_SECONDS = 3
NAMESPACE = os.environ.get("NAMESPACE", "default")


def request(host, port, path, method="GET", body=None, timeout=5):
    connection = http.client.HTTPConnection(host, port, timeout=timeout)
    connection.request(method, path, body, {"Content-Type": "application/json"})
    return connection.getresponse()


def items(group, kind):
    path = f"/{group}/namespaces/{NAMESPACE}/{kind}"
    return json.load(request("127.0.0.1", API_PORT, path, timeout=30))["items"]


def watch(group, kind, selector):
    path = f"/{group}/namespaces/{NAMESPACE}/{kind}?watch=1&resourceVersion=0&labelSelector={selector}"
    return map(json.loads, request("127.0.0.1", API_PORT, path, timeout=None))


def start(function, *arguments):
    thread = threading.Thread(target=function, args=arguments, daemon=True)
    thread.start()
    return thread


class Load:
    """Writes unique keys to the ready endpoints of the Service."""

    def __init__(self, acknowledged):
        self.acknowledged = acknowledged
        self.ready, self.writers = set(), {}
        self.acknowledged_at, self.failures = [], []
        # The times at which the container of each pod was first seen running and ready.
        self.running_at, self.ready_at = {}, {}
        self.stopped = threading.Event()
        start(self.watch_endpoints)
        start(self.watch_pods)

    def write(self, address):
        while not self.stopped.wait(WRITE_INTERVAL):
            if address not in self.ready:
                continue
            key, percent = uuid.uuid4().hex[:12], len(self.acknowledged_at) % 101
            body = json.dumps({"on": True, "percent": percent})
            try:
                status = request(address, HTTP_PORT, f"/flags/{key}", "PUT", body).status
            except (OSError, http.client.HTTPException) as error:
                status = type(error).__name__
            if status == 204:
                self.acknowledged[key] = percent
                self.acknowledged_at.append(time.monotonic())
            else:
                self.failures.append(status)

    def watch_endpoints(self):
        slices = {}
        for event in watch("apis/discovery.k8s.io/v1", "endpointslices", "kubernetes.io/service-name%3Dflags"):
            endpoints = event["type"] != "DELETED" and event["object"].get("endpoints")
            slices[event["object"]["metadata"]["name"]] = endpoints or []
            self.ready = {it["addresses"][0] for one in slices.values() for it in one if it["conditions"]["ready"]}
            for address in self.ready - self.writers.keys():
                self.writers[address] = start(self.write, address)

    def watch_pods(self):
        for event in watch("api/v1", "pods", "app%3Dflags"):
            pod = event["object"]
            for container in pod["status"].get("containerStatuses", []):
                if "running" in container["state"]:
                    self.running_at.setdefault(pod["metadata"]["uid"], time.monotonic())
                if container["ready"]:
                    self.ready_at.setdefault(pod["metadata"]["uid"], time.monotonic())

    def is_settled(self):
        (workload,) = items("apis/apps/v1", "statefulsets") or items("apis/apps/v1", "deployments")
        status, wanted = workload["status"], workload["spec"]["replicas"]
        counts = {status.get(field, 0) for field in ("replicas", "readyReplicas", "updatedReplicas")}
        # Deletions use `--wait=false`, because kubectl can wait forever for a pod whose name is reused.
        pods = items("api/v1", "pods")
        counts |= {len(self.ready), len(pods), sum("deletionTimestamp" not in it["metadata"] for it in pods)}
        is_writing = self.acknowledged_at and time.monotonic() - self.acknowledged_at[-1] < 1
        is_current = status.get("observedGeneration") == workload["metadata"]["generation"]
        return is_current and counts == {wanted} and (not wanted or is_writing)

    def wait_until_settled(self, limit):
        deadline, streak = time.monotonic() + limit, 0
        while streak < SETTLED_SECONDS and time.monotonic() < deadline:
            time.sleep(1)
            streak = streak + 1 if self.is_settled() else 0
        return streak == SETTLED_SECONDS

    def stop(self):
        self.stopped.set()
        for writer in list(self.writers.values()):
            writer.join()


def find_lost(load):
    """Returns the acknowledged keys that a ready pod lacks, and the numbers of read and unreadable pods."""
    lost, checked, unreadable = set(), 0, 0
    for pod in items("api/v1", "pods"):
        name, address = pod["metadata"]["name"], pod["status"].get("podIP")
        try:
            if address in load.ready:
                flags = json.load(request(address, HTTP_PORT, "/flags?strong=true", timeout=20))
                lost |= {key for key, it in load.acknowledged.items() if flags.get(key, {}).get("percent") != it}
                checked += 1
            else:
                reason = address and request(address, METRICS_PORT, "/readyz").read().decode().strip()
                print(f"  {name} is not ready: {reason}")
        except (OSError, ValueError) as error:
            print(f"  {name}: {error}")
            unreadable += 1
    return lost, checked, unreadable


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("name")
    parser.add_argument("command")
    parser.add_argument("--limit", type=int, default=90, help="the seconds in which the workload must settle")
    parser.add_argument("--no-failures", action="store_true", help="fail if an HTTP request fails")
    parser.add_argument("--unavailable", action="store_true", help="the workload need not settle")
    parser.add_argument("--may-lose", action="store_true", help="the phase may destroy in-memory state")
    parser.add_argument("--cold", action="store_true", help="report the time from running to ready")
    options = parser.parse_args()

    ledger = pathlib.Path(os.environ["STATE"]) / f"acknowledged-{NAMESPACE}.json"
    load = Load(json.loads(ledger.read_text()) if ledger.exists() else {})
    time.sleep(1)
    began = time.monotonic()
    command = subprocess.run(["bash", "-ec", options.command])
    is_settled = load.wait_until_settled(options.limit)
    ended = time.monotonic()
    load.stop()
    lost, checked, unreadable = find_lost(load)
    ledger.write_text(json.dumps({key: it for key, it in load.acknowledged.items() if key not in lost}))

    marks = sorted([began, ended] + [at for at in load.acknowledged_at if began < at < ended])
    results = [
        f"{'settled' if is_settled else 'not settled'} after {ended - began:.0f} s",
        f"longest pause {max(later - earlier for earlier, later in zip(marks, marks[1:])):.1f} s",
        f"{len(load.acknowledged_at)} acknowledged",
        f"failed {dict(collections.Counter(load.failures)) or 0}",
        f"lost {len(lost)} of {len(load.acknowledged)} on {checked} pods",
    ]
    if options.cold and is_settled:
        results.append(f"all ready {max(load.ready_at.values()) - max(load.running_at.values()):.1f} s after running")
    has_failed = (
        command.returncode
        or (lost and not options.may_lose)
        or (load.failures and options.no_failures)
        or ((unreadable or not is_settled) and not options.unavailable)
    )
    print(f"== {'FAILED ' if has_failed else ''}{options.name}: {', '.join(results)}", flush=True)
    if has_failed:
        subprocess.run(["kubectl", "-n", NAMESPACE, "logs", "-l", "app=flags", "--prefix", "--tail", "40"])
    sys.exit(1 if has_failed else 0)


if __name__ == "__main__":
    main()
