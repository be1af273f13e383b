"""The entries of a comparison (one system under one workload), their warm-up, and their interleaved rounds."""

import contextlib
import json
import os
import random
import sys
import time
from statistics import median

import device
from systems import BATCH_BYTES_MIN, SEGMENT_BYTES, Failure, SystemRun, bench_command, embedded, tidelog

TRIAL_SECONDS, OTHER_CORES_MAX = 0.4, 0.45
STARTED_AT = time.monotonic()


def info(text):
    print(f'{time.monotonic() - STARTED_AT:4.0f} s  {text}', file=sys.stderr)


class Entry:
    """One system under one workload, and the results of its rounds. Each round restarts the system."""

    def __init__(self, options, cell, name, variants):
        self.options, self.cell, self.name, self.variants = options, cell, name, variants
        self.warmup, self.seconds, self.count = options.warmup, options.seconds, min(options.rounds, dict(options.fewer).get(name, options.rounds))
        self.rounds_done, self.reports, self.notes = 0, [], []

    def run_once(self, variant, warmup, seconds):
        with SystemRun(self.options, self.cell, warmup, seconds) as system_run:
            return variant[0](system_run, *variant[1:])

    def trial(self, variant):
        os.sync()
        return self.run_once(variant, self.options.warmup, min(TRIAL_SECONDS, self.seconds))

    def prepare(self):
        """Chooses the fastest variant by the median of short trials, so that one noisy trial cannot handicap a competitor."""
        if len(self.variants) > 1:
            trials = [[self.trial(variant)['rounds'][0]['records_per_s'] for variant in self.variants] for _ in range(self.options.trials)]
            rates = [median(each) for each in zip(*trials)]
            self.variants = [self.variants[rates.index(max(rates))]]
            self.notes.append(f'{self.variants[0][-1]}: the fastest in short trials')

    def lengthen(self):
        """Extends a round of small batches until it fills a segment, so that it includes the cost of the segment rewrite."""
        if self.cell.is_sparse() and self.options.longest > self.seconds:
            report = self.trial(self.variants[0])
            measured = report['rounds'][0]
            batches = report.get('batches') or max(1, measured['records'] / self.cell.writers)
            needed = SEGMENT_BYTES / BATCH_BYTES_MIN / batches * measured['seconds']
            self.seconds = max(self.seconds, round(min(needed, self.options.longest), 1))

    def open(self, stack):
        """Starts the processes that stay up across all rounds."""

    def run_round(self):
        self.reports.append(self.run_once(self.variants[0], self.warmup, self.seconds))

    def rounds(self):
        return [each for report in self.reports for each in report['rounds']]

    def rate(self):
        return median(each['records_per_s'] for each in self.rounds())

    def faults(self):
        """Returns the reasons why the measurements are invalid, if any."""
        errors, idle = sum(each.get('errors', 0) for each in self.rounds()), sum(not each['records'] for each in self.rounds())
        return [f'{errors} record(s) were not acknowledged'] * bool(errors) + [f'nothing was acknowledged in {idle} round(s)'] * bool(idle)

    def caveats(self):
        busy = sum(each.get('other_cores', 0) > OTHER_CORES_MAX for each in self.rounds())
        entry_specific = [note for note in self.reports[0].get('notes', ()) if 'cores busy' not in note]
        return self.notes + self.faults() + entry_specific + [f'other work kept over {OTHER_CORES_MAX} cores busy in {busy} round(s)'] * bool(busy)

    def report(self, tidelog_entry):
        """Returns the rounds as one report. The workload and the host are copied from `tidelog_entry`, which is in the same cell."""
        notes = self.caveats()
        if self.cell.operation == 'watch':
            notes.append('a change is sent every 5 ms, so compare only the latencies')
        if self.name == 'baseline' and self.rate() < tidelog_entry.rate():
            notes.append('slower than Tidelog, so no bound in this run')
        common = {key: value for key, value in tidelog_entry.reports[0].items() if key in ('workload', 'shape', 'host')}
        entry_specific = {key: value for key, value in self.reports[0].items() if key in ('build', 'settings', 'profile')}
        return dict(common, **entry_specific, name=self.name, rounds=self.rounds(), notes=notes)


class BenchEntry(Entry):
    """One run of `tidelog bench`. It warms up until its WALs reuse segments, and waits between its rounds."""

    def prepare(self):
        self.lengthen()
        if self.cell.is_sparse():
            # The WAL catches up on segment rewrites during each pause, which saves it that work for about half a segment.
            self.warmup = max(self.warmup, self.seconds / 2)

    def open(self, stack):
        self.run = stack.enter_context(SystemRun(self.options, self.cell, self.warmup, self.seconds))
        self.process = self.run.start(*bench_command(self.run, self.count, *self.variants[0][1:]), '--settle', self.options.settle, '--take-turns')
        self.run.ready(self.process, self.options.settle)

    def run_round(self):
        with contextlib.suppress(BrokenPipeError):
            os.write(self.process.stdin.fileno(), b'\n')
        if (line := self.run.ready(self.process, self.warmup + self.seconds)) != 'ready':
            self.reports.append(json.loads(line))


class LocalEntry(Entry):
    """A `LocalLog`. A trial shows how long it takes to reuse a segment, and each round warms up a quarter longer."""

    def prepare(self):
        self.lengthen()
        with SystemRun(self.options, self.cell, self.options.settle, 1) as system_run:
            (system_run.dir / 'data').mkdir()
            _, program, *words = self.variants[0]
            process, started_at, names = system_run.start(*system_run.driver(*words, program=program, dir='data')), time.monotonic(), {}
            while not self.is_reusing(system_run, names):
                if process.poll():
                    system_run.fail(process, f'has ended with code {process.returncode}')
                if time.monotonic() - started_at > self.options.settle:
                    self.notes.append('the rounds began before the WAL reused a segment: raise --settle')
                    return
                time.sleep(0.05)
            self.warmup = max(self.warmup, round(1.25 * (time.monotonic() - started_at), 1))

    @staticmethod
    def is_reusing(system_run, names):
        """Whether a segment was recycled under a new name. The files stay open, so that no new file can reuse an inode."""
        for path in system_run.dir.rglob('[0-9a-f]' * 16 + '.wal'):
            with contextlib.suppress(FileNotFoundError):
                if path not in names.values():
                    inode = os.fstat(system_run.enter_context(open(path, 'rb')).fileno()).st_ino
                    if names.setdefault(inode, path) != path:
                        return True
        return False


def entry(options, cell, name, variants):
    function, *arguments = variants[0]
    is_local = function is embedded and arguments[1].startswith('local-log')
    return (BenchEntry if function is tidelog else LocalEntry if is_local else Entry)(options, cell, name, variants)


def run_interleaved(options, entries):
    """Runs all rounds of the entries. The first entry is Tidelog's, and the competitors use its warm-up time and round length."""
    samples = []
    with contextlib.ExitStack() as stack:
        info(f'trials and warm-up: {entries[0].cell}')
        for each in entries:
            each.prepare()
            if type(each) is Entry:
                each.warmup, each.seconds = entries[0].warmup, entries[0].seconds
        for each in entries:
            each.open(stack)
        stack.enter_context(device.sampled(options.dir, samples))
        for number in range(1, options.rounds + 1):
            info(f'round {number} of {options.rounds}')
            for each in random.sample(entries, len(entries)):
                # A system with fewer rounds spreads them over the run.
                if each.rounds_done * options.rounds < number * each.count:
                    device.wait_until_quiet(options.dir)
                    each.run_round()
                    each.rounds_done += 1
    for each in entries:
        for measured in each.rounds():
            measured |= device.usage(samples, measured, each.cell.payload)


def check(entries):
    for each in entries:
        if each.faults():
            raise Failure(f'{each.name} ({each.cell}): {"; ".join(each.faults())}')


def markdown(head, rows):
    return '\n'.join(f'| {" | ".join(row)} |' for row in [head, ['---'] * len(head), *rows]) + '\n'


def table(title, entries, base):
    """Returns the medians of the entries, with their rates divided by that of `base`."""
    def row(each):
        def figure(name, digits):
            values = [measured[name] for measured in each.rounds() if name in measured]
            return f'{median(values):,.{digits}f}' if values else ''

        rates = [measured['records_per_s'] for measured in each.rounds()]
        latencies = [f'{median(measured["latency_us"][name] for measured in each.rounds()):,.0f}' for name in ('p50', 'p99')]
        return [each.name, f'{each.rate():,.0f}', f'{min(rates):,.0f} to {max(rates):,.0f}', f'{each.rate() / (base.rate() or 1):.2f}', *latencies,
                *(figure(*column) for column in costs.values()), '; '.join(each.report(entries[0])['notes'])]

    costs = {'Processor µs': ('cpu_us_per_record', 1), 'Written ÷ payload': ('disk_bytes_per_payload_byte', 2),
             'Read ÷ payload': ('disk_read_bytes_per_payload_byte', 2), 'GB a day': ('written_gb_per_day', 0), 'Device busy %': ('disk_busy_percent', 0)}
    return markdown([str(title), 'Records/s', 'Lowest to highest', f'It ÷ {base.name}', 'p50 µs', 'p99 µs', *costs, 'Notes'], map(row, entries))


def save(path, text):
    draft = path.with_name(f'{path.name}.{os.getpid()}')
    try:
        draft.write_text(text)
        draft.replace(path)
    finally:
        draft.unlink(missing_ok=True)


def save_reports(path, reports):
    save(path, json.dumps(dict(format='tidelog-bench/1', reports=reports)) + '\n')
