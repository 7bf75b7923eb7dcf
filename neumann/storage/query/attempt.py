"""The state that statement.py carries from one run of a SQL statement to the next.

SQLite needs tables, columns and types in advance, but stored tables have no schema. So a statement runs on
assumptions, and is repeated until they hold.
"""

import dataclasses
from collections.abc import Mapping, Sequence

from neumann.storage.query.affinity import Affinity
from neumann.storage.query.ambiguity import NumberReading
from neumann.storage.query.lookup import IndexCopy
from neumann.storage.query.modeled import ModeledFields
from neumann.storage.query.planner import InMode
from neumann.storage.query.recorded import Models


@dataclasses.dataclass
class RunAssumptions:
    """The assumptions for the next run of a statement.

    A run that refutes an assumption corrects it, and the statement starts again, for one of these reasons:

    reason                                    correction
    a table has its name in another case      it joins `tables`
    SQLite misses a column                    `models` covers the tables with rows too; then `collects_fields`
    two fields differ only in case            `collects_fields`; their columns are `marked` in the statement
    a cell contradicts its column's type      `affinities`, by table and field, has learned the type
    an index selects more than one row        the table joins `not_unique`
    IN passes a single key that is not text   `in_mode` is NEVER
    a listed key is compared with a number    `in_mode` is AS_SET_BESIDE_KEY
    a constraint has text that is not UTF-8   the tables take fewer `operators`
    the temporary file of a join fails        `may_index` is False

    `fields` are those of each table, or None if they have to be found first. That may take a scan, so a
    correction of only types or plans keeps them.

    `modeled` grows with `tables`. `reading` changes only for the further runs of ambiguity.py.
    """

    tables: list[str]
    models: Models
    indexes: Sequence[IndexCopy]
    operators: Mapping[int, str]
    fields: dict[str, list[str]] | None = None
    collects_fields: bool = False
    marked: set[str] = dataclasses.field(default_factory=set)
    affinities: dict[tuple[str, str], Affinity] = dataclasses.field(default_factory=dict)
    not_unique: set[str] = dataclasses.field(default_factory=set)
    in_mode: InMode = InMode.AS_SET
    may_index: bool = True
    modeled: ModeledFields = dataclasses.field(default_factory=dict)
    reading: NumberReading = dataclasses.field(default_factory=NumberReading)

    def replan(self, fields: dict[str, list[str]]) -> None:
        """Keep the fields, and forget their types, because another plan reads other cells."""
        self.fields = fields
        self.affinities.clear()
