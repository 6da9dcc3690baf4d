"""What becomes of a poll of the cluster when its test ends."""

from unittest.mock import Mock

import gevent
import pytest
from gevent.event import Event


@pytest.fixture
def polling(monkeypatch):
    monkeypatch.setenv("LOCUST_SKIP_MONKEY_PATCH", "1")
    from dkv_harness.load.cluster import polling

    return polling


def test_a_poll_is_not_killed_with_its_test_and_records_nothing_afterwards(polling):
    begun, killed, ended = Event(), Event(), Event()
    timeline = Mock()

    def usage():
        begun.set()
        killed.wait()
        ended.set()

    poller = gevent.spawn(polling.usage, Mock(read=usage), timeline)
    assert begun.wait(10)
    poller.kill()
    killed.set()
    assert ended.wait(10)
    timeline.used.assert_not_called()


def test_the_error_of_a_poll_reaches_its_caller(polling):
    with pytest.raises(KeyError):
        polling.usage(Mock(read=Mock(side_effect=KeyError)), Mock())
