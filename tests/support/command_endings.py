"""Finds the places in the source where words may follow a printed command. For tests/test_remedy.py.

A command is followed through variables, lists and the functions that return it, by name. Whatever is called
`remedy` or `advice` may end with one too.
"""

import ast
import itertools
import re
from collections.abc import Iterator, Mapping

_BUILDERS = {"admin_command", "this_command"}
_MAY_END_WITH_COMMAND = re.compile(r"(^|_)(remedy|advice)$")
_AFTER_A_COMMAND = re.compile(r"; |\n| && $")
_FIELD = re.compile(r"%[-#\d.]*[a-z]")
_Function = ast.FunctionDef | ast.AsyncFunctionDef


def words_after_commands(sources: Mapping[str, str]) -> list[str]:
    """Return "FILE:LINE: TEXT" for each text that follows a command without ending its clause."""
    trees = {name: ast.parse(source) for name, source in sources.items()}
    functions = [
        (name, node) for name, tree in trees.items() for node in ast.walk(tree) if isinstance(node, _Function)
    ]
    builders = _builders([function for _, function in functions])

    found = {
        f"{name}:{line}: {text!r}"
        for name, function in functions
        for line, text in _Scope(function, builders).texts_after_commands()
        if not _AFTER_A_COMMAND.match(text)
    }
    return sorted(found)


def _builders(functions: list[_Function]) -> set[str]:
    """Return the names of the functions whose result may end with a command."""
    builders, new = set(), _BUILDERS
    mentions = [(function, {_name(node) for node in ast.walk(function)}) for function in functions]
    while new:
        builders |= new
        callers = [function for function, names in mentions if names & new]
        new = {each.name for each in callers if _Scope(each, builders).returns_command()} - builders
    return builders


def _name(node: ast.AST) -> str:
    return getattr(node, "id", "") or getattr(node, "attr", "")


class _Scope:
    """One function, and its variables that may end with a command."""

    def __init__(self, function: _Function, builders: set[str]) -> None:
        self._nodes = list(ast.walk(function))
        self._builders = builders
        self._since: dict[str, int] = {}  # The line from which each variable may end with a command.
        for target, value in sorted(self._assignments(), key=lambda pair: pair[1].lineno):
            if self._ends_with_command(value):
                self._since.setdefault(_name(target), value.lineno)

    def returns_command(self) -> bool:
        results = [node.value for node in self._nodes if isinstance(node, ast.Return) and node.value]
        return any(map(self._ends_with_command, results))

    def texts_after_commands(self) -> Iterator[tuple[int, str]]:
        """Yield the line and the text of each constant that is put directly after a command."""
        for node in self._nodes:
            for before, after in self._neighbours(node):
                if self._ends_with_command(before) and (text := _beginning(after)):
                    yield node.lineno, text

    def _assignments(self) -> Iterator[tuple[ast.expr, ast.expr]]:
        for node in self._nodes:
            match node:
                case (
                    ast.Assign([target], value)
                    | ast.AugAssign(target, _, value)
                    | ast.NamedExpr(target, value)
                ):
                    yield target, value
                case ast.Call(ast.Attribute(target, "append"), [value]):
                    yield target, value

    def _neighbours(self, node: ast.AST) -> Iterator[tuple[ast.expr, ast.expr]]:
        """Yield the pairs of expressions that this node joins into one text."""
        match node:
            case ast.JoinedStr(parts):
                yield from itertools.pairwise(parts)
            case ast.BinOp(left, ast.Add(), right) | ast.AugAssign(left, ast.Add(), right):
                yield left, right
            case ast.Call(ast.Attribute(ast.Constant() as separator, "join"), [parts]):
                if not isinstance(parts, ast.List):
                    yield parts, separator
                else:
                    yield from ((part, separator) for part in parts.elts[:-1])
            case ast.Call(ast.Attribute(logger), [ast.Constant(str() as form), *values]):
                if _name(logger).endswith("log"):
                    yield from zip(values, map(ast.Constant, _FIELD.split(form)[1:]), strict=False)

    def _ends_with_command(self, node: ast.expr) -> bool:
        match node:
            case ast.Call(ast.Attribute(_, "join"), [last]) | ast.Call(ast.Name("str"), [last]):
                return self._ends_with_command(last)
            case ast.Call(function):
                return _name(function) in self._builders
            case ast.Name(name) | ast.Attribute(_, name):
                is_assigned = name in self._since and self._since[name] <= node.lineno
                return is_assigned or bool(_MAY_END_WITH_COMMAND.search(name))
            case ast.JoinedStr([*_, last]) | ast.FormattedValue(last) | ast.BinOp(_, ast.Add(), last):
                return self._ends_with_command(last)
            case ast.ListComp(each) | ast.GeneratorExp(each):
                return self._ends_with_command(each)
            case ast.IfExp(_, first, second):
                return self._ends_with_command(first) or self._ends_with_command(second)
            case ast.BoolOp(_, choices) | ast.List(choices):
                return any(map(self._ends_with_command, choices))
        return False


def _beginning(node: ast.expr) -> str:
    """Return the constant with which this text begins, or "" if it is computed."""
    match node:
        case ast.Constant(str() as text):
            return text
        case ast.JoinedStr([first, *_]) | ast.FormattedValue(first) | ast.BinOp(first):
            return _beginning(first)
        case ast.IfExp(_, first, second):
            return _beginning(first) or _beginning(second)
    return ""
