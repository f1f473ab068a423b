"""Finds definitions in the source of installed packages, without importing them."""

import ast
import functools
import hashlib
import importlib.util
from collections.abc import Iterator
from dataclasses import dataclass
from fnmatch import fnmatchcase
from pathlib import Path

Function = ast.FunctionDef | ast.AsyncFunctionDef


@dataclass(frozen=True)
class Module:
    name: str
    package: str
    lines: list[str]
    tree: ast.Module


@dataclass(frozen=True)
class Definition:
    module: Module
    node: ast.Module | ast.stmt

    def fingerprint(self) -> str:
        """Returns a hash and the signature. They ignore docstrings, lines of comments, white space, and the version of Python."""
        node = self.node
        assert isinstance(node, ast.stmt)
        parts: list[ast.stmt | ast.expr] = [node]
        if isinstance(node, Function | ast.ClassDef):
            parts = [*node.decorator_list, *node.body[ast.get_docstring(node) is not None:]]
        lines = (line for part in parts for line in self.module.lines[part.lineno - 1:part.end_lineno] if not line.lstrip().startswith("#"))
        digest = hashlib.sha256("".join("".join(lines).split()).encode()).hexdigest()[:12]
        return f"{digest} {_signature(node)}" if isinstance(node, Function) else digest


def _signature(function: Function) -> str:
    arguments = ast.parse(f"def f({ast.unparse(function.args)}): pass").body[0].args  # type: ignore[attr-defined]
    for node in ast.walk(arguments):
        if isinstance(node, ast.arg):
            node.annotation = None
    return f"{'async ' if isinstance(function, ast.AsyncFunctionDef) else ''}({ast.unparse(arguments)})"


class Source:
    """A directory of packages, such as site-packages."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self._module = functools.cache(self._read)

    def find(self, path: str) -> Definition | None:
        """Follows imports and base classes to MODULE:ATTRIBUTE. For an attribute of a variable, it returns the variable."""
        name, _, attributes = path.partition(":")
        found = self._find_module(name)
        for attribute in filter(None, attributes.split(".")):
            found = found and self._member(found, attribute)
        return found

    def modules_of(self, definition: Definition) -> set[str]:
        """Returns the modules that define a class and its bases."""
        return {definition.module.name}.union(*map(self.modules_of, self._bases(definition)))

    def owners(self, module: str, pattern: str) -> list[str]:
        """Returns the classes, functions and variables of a module that define a matching name, or that have one themselves."""
        found = self._module(module)
        return sorted({owner for statement in (_statements(found.tree) if found else ()) for owner in _names(statement)
                       if any(fnmatchcase(name, pattern) for name in (owner, *_defined_in(statement)))})

    def _read(self, name: str) -> Module | None:
        base = self.root.joinpath(*name.split("."))
        for path in base / "__init__.py", base.with_suffix(".py"), base.with_suffix(".pyi"):
            if path.is_file():
                text = path.read_text()
                return Module(name, name if path.stem == "__init__" else name.rpartition(".")[0], text.split("\n"), ast.parse(text))
        return None

    def _find_module(self, name: str) -> Definition | None:
        module = self._module(name)
        return Definition(module, module.tree) if module else None

    def _member(self, owner: Definition, name: str) -> Definition | None:
        module, node = owner.module, owner.node
        if not isinstance(node, ast.Module | ast.ClassDef):
            return owner
        for statement in reversed(list(_statements(node))):
            if isinstance(statement, ast.ImportFrom):
                origin = importlib.util.resolve_name("." * statement.level + (statement.module or ""), module.package)
                for alias in statement.names:
                    if (alias.asname or alias.name) == name:
                        return self._find_module(f"{origin}.{alias.name}") or self.find(f"{origin}:{alias.name}")
            elif name in _names(statement):
                return Definition(module, statement)
        return next(filter(None, (self._member(base, name) for base in self._bases(owner))), None)

    def _bases(self, owner: Definition) -> list[Definition]:
        names = (ast.unparse(base).partition("[")[0] for base in getattr(owner.node, "bases", ()))
        bases = (self.find(f"{owner.module.name}:{name}") for name in names if name != getattr(owner.node, "name", None))
        return [base for base in bases if base and isinstance(base.node, ast.ClassDef)]


def _statements(block: ast.AST) -> Iterator[ast.stmt]:
    """Includes those that run conditionally, but not the fallbacks after an error."""
    for child in ast.iter_child_nodes(block):
        if isinstance(child, ast.If | ast.Try):
            yield from _statements(child)
        elif isinstance(child, ast.stmt):
            yield child


def _names(statement: ast.stmt) -> list[str]:
    if isinstance(statement, Function | ast.ClassDef):
        return [statement.name]
    targets = statement.targets if isinstance(statement, ast.Assign) else [statement.target] if isinstance(statement, ast.AnnAssign) else []
    return [node.id for target in targets for node in ast.walk(target) if isinstance(node, ast.Name)]


def _defined_in(statement: ast.stmt) -> Iterator[str]:
    """Yields a class's members, the attributes that code sets or registers with PyTorch, and the keys of a table of settings."""
    if isinstance(statement, ast.ClassDef):
        yield from (name for member in _statements(statement) for name in _names(member))
    for node in ast.walk(statement):
        match node:
            case (ast.Attribute(attr=name, ctx=ast.Store())
                  | ast.Call(func=ast.Attribute(attr="register_buffer" | "register_parameter"), args=[ast.Constant(str(name)), *_])):
                yield name
    if isinstance(statement, ast.Assign | ast.AnnAssign) and isinstance(statement.value, ast.Dict):
        yield from (key.value for key in statement.value.keys if isinstance(key, ast.Constant) and isinstance(key.value, str))
