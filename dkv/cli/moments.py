"""Points in time on the command line. A time without a zone is local."""

from datetime import UTC, datetime
from typing import Any

import click

from dkv.notation import MOMENTS, moment_in, quoted


class Moment(click.ParamType[datetime]):
    """An age such as ``10m``, or a time in ISO 8601."""

    name = "time"

    def convert(self, value: Any, parameter: click.Parameter | None, context: click.Context | None) -> datetime:
        moment = moment_in(str(value), datetime.now(UTC))
        if moment is None:
            self.fail(f"{quoted(value)} is not {MOMENTS}.", parameter, context)
        return moment.astimezone(UTC)
