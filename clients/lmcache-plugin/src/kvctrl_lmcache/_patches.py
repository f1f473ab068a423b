"""The kinds of rows in _repairs.py.

Rows consist of names, so that reading them imports nothing. A name that begins with an underscore is the plugin's, and any other
is one of _upstream.NAMES.
"""

import enum
import functools
import inspect
import pkgutil
import typing
from typing import Any

from . import _upstream
from ._hooks import wrap


class When(enum.Flag):
    """The moments at which a repair applies."""

    ENGINE = enum.auto()  # A program creates an in-process engine.
    CONNECTOR = enum.auto()  # vLLM creates an in-process connector, in its scheduler or in a rank.
    MP = enum.auto()  # It creates an MP connector.
    LAUNCH = enum.auto()  # Its API server launches the processes of an engine with an in-process connector.
    # With this flag, a repair is installed as soon as its target is imported, so it must change nothing for a program without LMCache.
    # The moments above then only require its target.
    EARLY = enum.auto()
    ANY_RELEASE = enum.auto()  # With EARLY: even if the installed LMCache is not supported.


def resolve(name: str, release: _upstream.Release | None = None) -> Any:
    if not name.startswith("_"):
        return _upstream.get(name, release)
    module, _, attribute = name.rpartition(".")
    return pkgutil.resolve_name(f"{__package__}.{module}:{attribute}")


class Require:
    """Changes nothing, but stops an engine that lacks the target. All other patches do that too."""

    def __init__(self, target: str, *uses: str) -> None:
        self.target, self.uses = target, uses
        self.owner, _, self.attribute = target.rpartition(".")

    def check(self, release: _upstream.Release | None = None) -> None:
        """Raises ImportError or AttributeError if anything that the patch needs is missing."""
        for name in self.target, *self.uses:
            resolve(name, release)

    def apply(self, release: _upstream.Release | None = None) -> None:
        pass


class Wrap(Require):
    """Replaces a function with wrapper(*arguments, original, ...). Of several wrappers, the last in the table is the outermost."""

    def __init__(self, target: str, wrapper: str, *arguments: str) -> None:
        super().__init__(target, wrapper, *arguments)

    def apply(self, release: _upstream.Release | None = None) -> None:
        function, *arguments = map(resolve, self.uses)
        owner, wrapper = resolve(self.owner, release), functools.partial(function, *arguments)
        original = getattr(owner, self.attribute)
        is_class_method = isinstance(inspect.getattr_static(owner, self.attribute, None), classmethod)
        setattr(owner, self.attribute, classmethod(wrap(original.__func__, wrapper)) if is_class_method else wrap(original, wrapper))


class Extend(Require):
    """Adds fields with these defaults to a type of message. A receiver that does not know them ignores them."""

    def __init__(self, target: str, *, union: str | None = None, **fields: object) -> None:
        """union names the types that a receiver decodes, in the same module."""
        super().__init__(target, *([union] if union else []))
        self._fields = fields

    def apply(self, release: _upstream.Release | None = None) -> None:
        import msgspec

        module, message = resolve(self.owner, release), resolve(self.target, release)
        fields = [(name, type(default), default) for name, default in self._fields.items()]
        extended = msgspec.defstruct(message.__name__, fields, bases=(message,), tag=message.__name__)
        setattr(module, self.attribute, extended)
        for union in self.uses:
            members = tuple(extended if kind is message else kind for kind in typing.get_args(resolve(union, release)))
            setattr(module, union.rpartition(".")[2], typing.Union[members])  # noqa: UP007 (the members are not known statically)


class Supply(Require):
    """Calls supplier with the target's class, unless that class defines the target itself."""

    def __init__(self, target: str, supplier: str) -> None:
        super().__init__(target, supplier)

    def check(self, release: _upstream.Release | None = None) -> None:
        resolve(self.owner, release)

    def apply(self, release: _upstream.Release | None = None) -> None:
        owner = resolve(self.owner, release)
        if self.attribute not in vars(owner) and self.attribute not in inspect.get_annotations(owner):
            resolve(self.uses[0])(owner)


class Repair:
    """A bug of LMCache or vLLM, and the patches that repair it."""

    def __init__(self, when: When, bug: str, *patches: Require, not_for: tuple[str, ...] = ()) -> None:
        """not_for lists the releases of LMCache that do not need these patches. Every other one gets them, including a new one."""
        self.when, self.bug, self.patches, self.not_for = when, bug, patches, not_for

    def is_for(self, release: _upstream.Release) -> bool:
        return release.lmcache not in self.not_for
