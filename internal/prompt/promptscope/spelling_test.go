package promptscope

import (
	"strings"
	"testing"
)

func TestPartNamedBy(t *testing.T) {
	for want, names := range map[Part]string{
		Tenant: "cache_salt cacheSalt CACHE-SALT cache_slat salt tenant tenants tenant_id tenantName X-Tenant-ID",
		Tags:   "tags tag Tags tags.app tags[app] lmcache.tag.app lmcache_tag_app kv_transfer_params[lmcache.tag.app]",
		Adapter: "lora LoRA lora_name loraPath lora_id lora_int_id lora_request lora-modules lora_local_path " +
			"adapter adapter_name lora_adapter",
		"": "model comment request_id user stage etag image_tag trace_tags storage_adapter flora local_name " +
			"local_path cache_size salted metadata kv_transfer_params",
	} {
		for name := range strings.FieldsSeq(names) {
			if got := PartNamedBy(name); got != want {
				t.Errorf("%s: got %q, want %q", name, got, want)
			}
		}
	}
}
