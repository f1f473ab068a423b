"""The script for MinIO, which drops leading and repeated slashes from the names of objects, and thereby changes the model's name.

Lookups, the limit and purges must still work for such models, including for objects that an earlier cluster has written.
"""

from __future__ import annotations

from typing import Any

from mp_servers.fixture_adapters import CHUNKS, PATIENCE, SALT, TOKENS, span
from mp_servers.fixture_minio import LIMIT, MinIOFixture
from processes import wait_until
from script import Script

# Each model's real name, and the name under which MinIO lists it.
MODEL, LISTED = "/models/llama", "models/llama"
ODD, ODD_LISTED = "/my models//llama/", "my models/llama/"
OTHER, OTHER_LISTED = "/models/llama-2", "models/llama-2"  # which the second cluster never serves
OLD = 4  # the number of prompts that the earlier cluster stores for each model
WHOLE = CHUNKS * TOKENS  # the tokens of a whole prompt
OVERFLOW = range(10, 10 + 2 * LIMIT)  # prompts that amount to twice the limit

STEPS = Script()
step = STEPS.step


@step("old", "an earlier cluster stores three models: the prompts in the bucket", dict.fromkeys([LISTED, ODD_LISTED, OTHER_LISTED], OLD))
def _(fixture: MinIOFixture) -> Any:
    fixture.start()
    for model in (MODEL, ODD, OTHER):
        fixture.attach(model)
        fixture.store(model, range(OLD))
    return fixture.prompts_in_bucket


@step("listed", "a new cluster lists the bucket before those engines start: the prompts in the index",
      dict.fromkeys([LISTED, ODD_LISTED, OTHER_LISTED], OLD))
def _(fixture: MinIOFixture) -> Any:
    fixture.replace_cluster()
    wait_until("the bucket is listed", lambda: fixture.ask("GET", "/status")["healing"]["repairs_completed"] > 0, PATIENCE)
    return fixture.prompts_in_index


@step("unserved", "a purge cannot tell whose the objects of an unserved path are", [False, ["ambiguous_name"]])
def _(fixture: MinIOFixture) -> Any:
    return fixture.purge(OTHER)


@step("served", "two of the models are served again: the prompts in the index", {MODEL: OLD + 1, ODD: OLD + 1, OTHER_LISTED: OLD})
def _(fixture: MinIOFixture) -> Any:
    for model in (MODEL, ODD):
        fixture.attach(model)
        fixture.store(model, range(OLD, OLD + 1))
    wait_until("the bucket is listed again", lambda: not {LISTED, ODD_LISTED} & set(fixture.prompts_in_index()), PATIENCE)
    return fixture.prompts_in_index


@step("lookup", "the tokens that lookups find of an old and a new prompt of each", [WHOLE] * 4)
def _(fixture: MinIOFixture) -> Any:
    return [fixture.tokens_found(model, prompt) for model in (MODEL, ODD) for prompt in (0, OLD)]


@step("purge-odd", "a purge of one model, and the prompts in the bucket", [[True, []], {LISTED: OLD + 1, OTHER_LISTED: OLD}])
def _(fixture: MinIOFixture) -> Any:
    return [fixture.purge(ODD), fixture.prompts_in_bucket()]


@step("limit", "the other writes twice the limit: whether the bucket is near it, and the tokens of the oldest and newest prompt",
      [True, 0, WHOLE])
def _(fixture: MinIOFixture) -> Any:
    def in_bucket() -> float:
        return sum(fixture.prompts_in_bucket().values())

    newest = OVERFLOW[-1]
    fixture.store(MODEL, OVERFLOW)
    wait_until("the writes have reached the bucket", lambda: fixture.tokens_found(MODEL, newest) == WHOLE, PATIENCE)
    wait_until("the bucket is within its limit", lambda: in_bucket() <= LIMIT, PATIENCE)
    fixture.remarks.append(f"{in_bucket()} of {LIMIT} prompts")
    is_near_limit = in_bucket() >= 0.7 * LIMIT
    return [is_near_limit, fixture.tokens_found(MODEL, 0), fixture.tokens_found(MODEL, newest)]


@step("purge", "a purge of that model, the prompts in the bucket, and the tokens that its engine loads",
      [[True, []], {OTHER_LISTED: OLD}, 0])
def _(fixture: MinIOFixture) -> Any:
    verdict = fixture.purge(MODEL)
    left = fixture.prompts_in_bucket()
    loaded_tokens = fixture.do("retrieve", MODEL, *span(OVERFLOW[-1]), SALT)
    return [verdict, left, loaded_tokens]
