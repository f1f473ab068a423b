package main

import (
	"context"
	"encoding/json"
	"fmt"

	"github.com/llm-d/llm-d-router/pkg/kvcache"
	"github.com/llm-d/llm-d-router/pkg/kvcache/kvblock"
	"github.com/llm-d/llm-d-router/pkg/kvevents"
	"github.com/llm-d/llm-d-router/pkg/kvevents/engineadapter"
)

// index is llm-d's index of KV events.
type index struct {
	indexer   *kvcache.Indexer
	blockSize int
}

// newIndex binds the endpoint, and indexes what publishers send there until ctx ends. The
// configuration is the plug-in's indexerConfig as JSON.
func newIndex(ctx context.Context, endpoint string, blockSize int, configuration string) (*index, error) {
	blocks, err := kvblock.NewChunkedTokenDatabase(&kvblock.TokenProcessorConfig{BlockSizeTokens: blockSize})
	if err != nil {
		return nil, err
	}
	config, err := kvcache.NewDefaultConfig()
	if err != nil {
		return nil, err
	}
	if err := json.Unmarshal([]byte(configuration), config); err != nil {
		return nil, fmt.Errorf("indexerConfig: %w", err)
	}
	indexer, err := kvcache.NewKVCacheIndexer(ctx, config, blocks)
	if err != nil {
		return nil, err
	}
	events := kvevents.DefaultConfig()
	adapter, err := engineadapter.NewAdapter(events.EngineType)
	if err != nil {
		return nil, err
	}
	pool, err := kvevents.NewPool(events, indexer.KVBlockIndex(), blocks, adapter)
	if err != nil {
		return nil, err
	}
	pool.Start(ctx)
	subscribers := kvevents.NewSubscriberManager(pool)
	return &index{indexer, blockSize},
		subscribers.EnsureSubscriber(ctx, "local-subscriber", "", endpoint, "", "", events.TopicFilter, false)
}

// question is what a router knows of a request.
type question struct {
	Model    string   `json:"model"`
	TokenIDs []uint32 `json:"token_ids"`
	Salt     string   `json:"cache_salt"`
}

// score returns the score of each pod that holds a prefix of the prompt.
func (x *index) score(ctx context.Context, q question) (map[string]float64, error) {
	var extra []*kvblock.BlockExtraFeatures
	if n := len(q.TokenIDs) / x.blockSize; q.Salt != "" && n > 0 {
		// The plug-in puts the salt into the first block, as vLLM does.
		extra = make([]*kvblock.BlockExtraFeatures, n)
		extra[0] = &kvblock.BlockExtraFeatures{MMHashes: []kvblock.MMHash{{Hash: q.Salt}}}
	}
	scores, err := x.indexer.ScoreTokens(ctx, q.TokenIDs, q.Model, nil, extra)
	if scores == nil {
		scores = map[string]float64{}
	}
	return scores, err
}
