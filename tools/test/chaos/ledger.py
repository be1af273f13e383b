"""The history checker: validates what clients observed, event by event. It knows nothing about the nodes except their responses.

A log is a partition, or KEYS: the changes of the key space. Both count from 1, by *ordinals*: a record has its offset plus 1, and a change
its version. An entry is (generation, payload). Each payload is sent by one operation only. Times are monotonic."""

import bisect
import collections

from rig import Failure, require

KEYS = 'keys'


class Highest:
    """The highest value that any client had observed at each point in time."""

    def __init__(self):
        self.times, self.values = [float('-inf')], [0]

    def add(self, time, value):
        if value > self.values[-1]:
            self.times.append(time)
            self.values.append(value)

    def before(self, time):
        return self.values[bisect.bisect_left(self.times, time) - 1]


class Ledger:
    """`record_event` calls the method that validates an event. The first events are saved in `history`, for `falsify`.

    A partition retains its records for `retention` seconds."""

    def __init__(self, retention=10**9):
        self.history, self.now, self.retention = [], 0, retention
        # The high-water marks of all responses, including those that guarantee no freshness.
        self.committed, self.replica_fields = collections.defaultdict(Highest), {}
        self.logs, self.highest = collections.defaultdict(dict), collections.defaultdict(Highest)
        self.sent_at, self.positions, self.rejected_payloads, self.successors, self.holders = {}, {}, set(), {}, {}
        self.lease_spans, self.tails, self.skipped = (collections.defaultdict(list) for _ in range(3))

    def record_event(self, now, event, **facts):
        if len(self.history) < 20_000:
            self.history.append((now, event, facts))
        self.now = now
        getattr(self, event)(**facts)

    def check_monotonic(self, description, begun, value, rule, *facts, by=0):
        minimum = self.highest[description].before(begun)
        require(value >= minimum + by, rule, description, value, minimum, *facts)
        self.highest[description].add(self.now, value)

    def entry(self, log, ordinal, entry):
        known, payload = self.logs[log].setdefault(ordinal, entry), entry[1]
        require(known == entry, 'two entries at one ordinal', log, ordinal, known, entry)
        require(payload in self.sent_at, 'a record that nobody sent', log, ordinal, payload)
        require(payload not in self.rejected_payloads, 'a rejected record is in the log', log, ordinal, payload)
        require(self.positions.setdefault(payload, (log, ordinal)) == (log, ordinal), 'a record is in the log twice', log, ordinal, payload)
        require(ordinal > self.committed[log].before(self.sent_at[payload]), 'an ordinal was committed before its record was sent', log, ordinal)

    def sent(self, payload):
        self.sent_at[payload] = self.now

    def rejected(self, payload):
        require(payload not in self.positions, 'a rejected record is in the log', self.positions.get(payload), payload)
        self.rejected_payloads.add(payload)

    def acked(self, log, ordinal, entry, fence=None):
        begun = self.sent_at[entry[1]]
        self.check_monotonic(log, begun, ordinal, 'an ordinal does not rise', by=1)
        self.entry(log, ordinal, entry)
        self.committed[log].add(self.now, ordinal)
        if fence:
            self.check_monotonic((log, fence[0]), begun, fence[1], 'a stale fence was accepted')

    def read(self, log, node, begun, first, end, newest, records, fresh):
        """The response stops before `end`, and `newest` is the last committed record. A linearizable read is `fresh`, and so is a read of a replica that has caught up."""
        if fresh:
            self.check_monotonic(log, begun, newest, 'a stale read', node)
        self.committed[log].add(self.now, newest)
        require([record.ordinal for record in records] == list(range(first, end)), 'a read has a gap', log, node, first, end)
        for ordinal, generation, payload, rest in records:
            self.entry(log, ordinal, (generation, payload))
            require(self.replica_fields.setdefault((log, ordinal), rest) == rest, 'two replicas differ', log, ordinal, node)

    def records(self, log):
        return sorted((ordinal, *entry) for ordinal, entry in self.logs[log].items())

    def begins(self, log, first):
        """Retention has removed the entries before `first`. Replicated time may differ a little from the clients' time."""
        first_unexpired = self.highest[log].before(self.now - self.retention * 0.75) + 1
        for ordinal in range(first_unexpired, first):
            _, payload = self.logs[log].get(ordinal, (0, None))
            require(self.now - self.sent_at.get(payload, float('-inf')) > self.retention * 0.75, 'a record was removed early', log, ordinal)

    def put(self, key, value, expected, version):
        self.acked(KEYS, version, (key, value))
        self.check_monotonic(key, self.sent_at[value], version, 'an ordinal does not rise', by=1)
        if expected is not None:
            require(self.highest[key].before(self.sent_at[value]) <= expected, 'a put with an old version was made', key, expected)
            require(self.successors.setdefault((key, expected), version) == version, 'a put with an old version was made', key, expected)

    def got(self, key, begun, value, version):
        self.check_monotonic(key, begun, version, 'a stale read of a key')
        if version:
            self.entry(KEYS, version, (key, value))

    def granted(self, holder, begun, token):
        require(self.holders.setdefault(token, holder) == holder, 'a token was given twice', token)
        self.check_monotonic('tokens', begun, token, 'a token does not rise', by=1)

    def held(self, resource, token, since, until):
        for other in self.lease_spans[resource]:
            require(min(until, other[2]) <= max(since, other[1]), 'two holders at one time', resource, token, other[0])
        self.lease_spans[resource].append((token, since, until))

    def tailed(self, log, ordinal, entry):
        require(ordinal > self.position(log), 'a tail repeats a record or goes back', log, ordinal, self.position(log))
        self.tails[log].append(ordinal)
        self.entry(log, ordinal, entry)

    def position(self, log):
        return self.tails[log][-1] if self.tails[log] else 0

    def lagged(self, log, first):
        self.begins(log, first)
        self.skipped[log] += range(self.position(log) + 1, first)

    def settled(self):
        """Each tail must have delivered every record up to its position."""
        for log, entries in self.logs.items():
            last, delivered = self.position(log), {*self.tails[log], *self.skipped[log]}
            missed = [ordinal for ordinal in entries if ordinal < last and ordinal not in delivered]
            require(not missed, 'a tail has left out a record', log, missed[:5])


def falsify(history, **settings):
    """Changes one event of a valid history in each of several ways, all of which the ledger must detect. Returns the number of ways."""

    def events(name, when=lambda facts: True):
        return [(at, facts) for at, (_, event, facts) in enumerate(history) if event == name and when(facts)]

    def changed(name, change, when=lambda facts: True):
        """`change` receives the fields of the first and of a later event, and returns the events that replace the later one."""
        found = events(name, when)
        if len(found) < 3:
            return None
        (_, first), (at, later) = found[0], found[len(found) // 2]
        now = history[at][0]
        return history[:at] + [(now, new.pop('event', name), new) for new in change(dict(first), dict(later))] + history[at + 1 :]

    def extra(event, **facts):
        return {'event': event, **facts}

    def in_log_0(facts):
        return facts['log'] == 0

    def fresh(facts):
        return in_log_0(facts) and facts['fresh']

    def with_payload(facts):
        return any(record.payload for record in facts['records'])

    def reread_with(**fields):
        return lambda a, b: [b, {**b, 'records': [record._replace(**fields) for record in b['records']]}]

    def unsent(log, fence=None):
        return [extra('sent', payload=b'false'), extra('acked', log=log, ordinal=1 << 60, entry=(1, b'false'), fence=fence)]

    cases = [
        ('two entries at one ordinal', changed('tailed', lambda a, b: [{**b, 'entry': (b['entry'][0] + 1, b['entry'][1])}], in_log_0)),
        ('a record is in the log twice', changed('tailed', lambda a, b: [b, {**b, 'ordinal': 1 << 60}], in_log_0)),
        ('a rejected record is in the log', changed('acked', lambda a, b: [extra('rejected', payload=b['entry'][1])], in_log_0)),
        ('an ordinal does not rise', changed('put', lambda a, b: [{**b, 'version': a['version']}])),
        ('an ordinal does not rise', changed('acked', lambda a, b: [b, extra('sent', payload=b['entry'][1]), dict(b)])),
        ('two entries at one ordinal', changed('read', reread_with(payload=None), with_payload)),
        ('two replicas differ', changed('read', reread_with(rest=None), with_payload)),
        ('a stale read', changed('read', lambda a, b: [{**a, 'begun': b['begun']}], fresh)),
        ('an ordinal was committed before its record was sent', changed('read', lambda a, b: [{**b, 'newest': 1 << 61, 'fresh': False}, *unsent(0)], in_log_0)),
        ('a read has a gap', changed('read', lambda a, b: [{**b, 'records': b['records'][1:]}], with_payload)),
        ('a record was removed early', changed('acked', lambda a, b: [b, extra('begins', log=0, first=b['ordinal'] + 1)], in_log_0)),
        ('a stale read of a key', changed('got', lambda a, b: [{**b, 'version': 0}], lambda facts: facts['version'])),
        ('a put with an old version was made', changed('put', lambda a, b: [{**b, 'expected': 0}], lambda facts: facts['expected'])),
        ('a token was given twice', changed('granted', lambda a, b: [{**b, 'token': a['token']}])),
        ('a token does not rise', changed('granted', lambda a, b: [{**b, 'token': 0}])),
        ('two holders at one time', changed('held', lambda a, b: [b, {**b, 'token': 0}], lambda facts: facts['until'] > facts['since'])),
        ('a stale fence was accepted', changed('acked', lambda a, b: [b, *unsent(b['log'], (b['fence'][0], 0))], lambda facts: facts.get('fence'))),
        ('a tail repeats a record or goes back', changed('tailed', lambda a, b: [b, dict(b)])),
        ('a tail has left out a record', changed('tailed', lambda a, b: [], in_log_0)),
    ]
    cases = [(rule, falsified) for rule, falsified in cases if falsified]
    for rule, falsified in cases:
        ledger, detected = Ledger(**settings), None
        try:
            # No two events have the same time.
            for step, (now, event, facts) in enumerate(falsified):
                ledger.record_event(now + step * 1e-9, event, **facts)
            ledger.settled()
        except Failure as failure:
            detected = failure.args[0]
        require(detected == rule, 'the ledger has not noticed a falsified history', rule, detected)
    return len(cases)
