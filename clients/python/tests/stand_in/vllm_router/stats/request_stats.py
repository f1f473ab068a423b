"""The request counts of production-stack's router, for tests where the real one is not installed."""

from collections import defaultdict


class RequestStatsMonitor:
    def __init__(self, sliding_window_size: float) -> None:
        self.in_prefill_requests: dict[str, int] = defaultdict(int)
        self.in_decoding_requests: dict[str, int] = defaultdict(int)
        self.request_start_time: dict[tuple[str, str], float] = {}
        self.first_token_time: dict[tuple[str, str], float] = {}

    def on_new_request(self, engine_url: str, request_id: str, timestamp: float) -> None:
        self.request_start_time[engine_url, request_id] = timestamp
        self.in_prefill_requests[engine_url] += 1

    def on_request_response(self, engine_url: str, request_id: str, timestamp: float) -> None:
        if (engine_url, request_id) not in self.request_start_time:
            return
        self.first_token_time[engine_url, request_id] = timestamp
        self.in_prefill_requests[engine_url] -= 1
        self.in_decoding_requests[engine_url] += 1

    def on_request_complete(self, engine_url: str, request_id: str, timestamp: float) -> None:
        self.in_decoding_requests[engine_url] -= 1
