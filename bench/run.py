#!/usr/bin/env python3
"""Measures LMCache's own controller and coordinator, and kvctrld, one after the other under the same load, and writes
docs/benchmarks.md and bench/RESULTS.md.
"""

import argparse
import dataclasses
import datetime
import os
import platform
import shutil
import signal
import subprocess
import sys
import tempfile

ROOT = os.path.dirname(os.path.dirname(os.path.abspath(__file__)))
sys.path.insert(0, os.path.join(ROOT, "interop"))  # it can find and start both controllers

import document
import legs
import legs_before
import legs_commands
import legs_coordinator
import legs_ingest
import legs_overload
import legs_pins
import legs_production_stack
import legs_query
import legs_routers
import legs_secured
import legs_server
import legs_storage
import legs_trace
import legs_vllm
import release
from processes import GaveUp, Ports, end_all
from systems import Systems

DEFAULT = legs_secured.LEGS | legs.LEGS | legs_coordinator.LEGS | legs_ingest.LEGS | legs_query.LEGS
KNOWN = DEFAULT | legs_secured.ALONE | legs_server.ALONE | legs_commands.ALONE
KNOWN |= legs_overload.ALONE | legs_pins.ALONE | legs_production_stack.ALONE
KNOWN |= legs_trace.ALONE | legs_routers.ALONE | legs_vllm.ALONE | legs_storage.ALONE | legs.ALONE | legs_before.ALONE


def main():
    args = arguments()
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda number, _: sys.exit(128 + number))
    names = [name for name in args.legs.split(",") if name] or list(DEFAULT)
    unknown = [name for name in names if name not in KNOWN]
    if unknown:
        sys.exit(f"bench: no leg {', '.join(unknown)}: there are {', '.join(KNOWN)}")
    binary = os.path.join(ROOT, "bin", "kvctrld")
    venv = os.path.abspath(os.environ.get("KVCTRL_INTEROP_VENV") or os.path.join(ROOT, ".interop", "venv"))
    package = None
    if release.installed(venv):
        package = release.prepare(os.environ.get("LMCACHE") or release.BASE, venv)
    else:
        print(f"bench: no lmcache {release.BASE} in {venv}, so there is nothing to compare with (make interop installs it)")
    results, faults = {} if args.trial else document.load(document.RESULTS), []
    run_dir = tempfile.mkdtemp(prefix="kvctrl-bench-")
    systems = Systems(binary, package, Ports(), run_dir)
    where = machine(package)  # before the first leg is written, because the tree is "dirty" from then on
    for name in names:
        print(name, flush=True)
        leg = legs.Leg(systems, args.trial or 1)
        try:
            rows = KNOWN[name](leg)
        except GaveUp as why:
            faults.append(f"{name}: {why}")
            print(f"FAILED {faults[-1]}", flush=True)
            continue
        finally:
            end_all()
        results[name] = {"date": datetime.date.today().isoformat(), "machine": where, "commands": leg.commands,
                         "notes": leg.notes, "rows": [dataclasses.asdict(row) for row in rows]}
        if not args.trial and name not in legs_before.ALONE:  # those are only printed
            document.save(document.RESULTS, {name: results[name] for name in KNOWN if name in results and name not in legs_before.ALONE})
    compared = {name: results.pop(name) for name in legs_before.ALONE if name in results}
    if not compared or len(names) > len(compared):
        print(document.table({name: results[name] for name in names if name in results}))
    if compared:
        print(document.table(compared, baseline="older build"))
    if faults:
        sys.exit("\n".join([f"bench: logs are in {run_dir}", *faults]))
    shutil.rmtree(run_dir)


def arguments():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--legs", default="", help="only these, comma separated: " + ", ".join(KNOWN))
    parser.add_argument("--trial", type=float, metavar="PART", help="only so much of each load, such as 0.1, and nothing is written")
    return parser.parse_args()


def machine(package):
    """Returns a line with the machine and the versions."""
    with open("/proc/cpuinfo") as f:
        cpu = next((line.split(":")[1].strip() for line in f if line.startswith("model name")), platform.machine())
    commit = output("git", "describe", "--always", "--dirty")
    return ", ".join([f"{cpu}, {os.cpu_count()} cores", f"Linux {platform.release()}", output("go", "env", "GOVERSION"),
                      f"kvctrld {commit}", f"lmcache {package.version}" if package else "no lmcache"])


def output(*command):
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True).stdout.strip()


if __name__ == "__main__":
    try:
        main()
    except KeyboardInterrupt:
        sys.exit("bench: interrupted")
    finally:
        end_all()
