#!/usr/bin/env python3
"""Measures a scrape of /metrics on one node, with one partition and with many.

Example: bench/scripts/scrape.py target/release/tidelog"""

import argparse, http.client, json, os, re, statistics, subprocess, sys, tempfile, time


def scrape(address):
    """The seconds from the connect to the last byte, and the page."""
    begun, connection = time.perf_counter(), http.client.HTTPConnection(address, timeout=10)
    connection.request('GET', '/metrics')
    page = connection.getresponse().read().decode()
    return time.perf_counter() - begun, page


def measure(address, partitions, scrapes):
    end = time.monotonic() + 120
    # The node also leads the consistent core.
    while not re.search(rf'^tidelog_partitions_led\S* {partitions + 1}\b', scrape(address)[1], re.M):
        if time.monotonic() > end:
            sys.exit(f'error: the node does not lead {partitions} partitions after two minutes. Try fewer.')
        time.sleep(0.2)
    times, (*_, page) = zip(*(scrape(address) for _ in range(scrapes)))
    series, median = page.count('\ntidelog_'), statistics.median(times)
    print(f'partitions: {partitions}, series: {series}, bytes: {len(page)}, median: {1e3 * median:.2f} ms, worst: {1e3 * max(times):.2f} ms')


parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument('program')
parser.add_argument('--partitions', type=int, default=10000, help='default: %(default)s')
parser.add_argument('--scrapes', type=int, default=200, help='default: %(default)s')
options = parser.parse_args()
for partitions in 1, options.partitions:
    environment = os.environ | {'TIDELOG_ADMIN_LISTEN': '127.0.0.1:0', 'TIDELOG_CLUSTER_PARTITIONS': str(partitions), 'TIDELOG_LOG': 'error'}
    with tempfile.TemporaryDirectory() as directory:
        with subprocess.Popen([options.program, 'serve', '--dev', '--dir', directory], env=environment, stdout=subprocess.PIPE) as node:
            try:
                ready = next(event for event in map(json.loads, node.stdout) if event['event'] == 'ready')
                measure(ready['admin'], partitions, options.scrapes)
            finally:
                node.kill()
