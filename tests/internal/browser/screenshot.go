package browser

import (
	"encoding/base64"
	"errors"
	"fmt"
	"image"
	"image/color"
	"image/png"
	"maps"
	"os"
	"slices"
	"strings"
)

// Screenshot saves the viewport as a PNG file.
func (p *Page) Screenshot(file string) error {
	var response struct {
		Data string `json:"data"`
	}
	if err := p.b.call(p.session, "Page.captureScreenshot", map[string]any{"format": "png"}, &response); err != nil {
		return err
	}
	img, err := png.Decode(base64.NewDecoder(base64.StdEncoding, strings.NewReader(response.Data)))
	if err != nil {
		return fmt.Errorf("screenshot: %w", err)
	}
	out, err := os.Create(file)
	if err != nil {
		return err
	}
	encoder := &png.Encoder{CompressionLevel: png.BestCompression}
	return errors.Join(encoder.Encode(out, quantize(img)), out.Close())
}

// quantize reduces an image to its 256 most frequent colors, which shrinks the PNG file to about a third.
func quantize(img image.Image) *image.Paletted {
	bounds := img.Bounds()
	count := map[color.Color]int{}
	for y := bounds.Min.Y; y < bounds.Max.Y; y++ {
		for x := bounds.Min.X; x < bounds.Max.X; x++ {
			count[img.At(x, y)]++
		}
	}
	colors := slices.Collect(maps.Keys(count))
	slices.SortFunc(colors, func(a, b color.Color) int { return count[b] - count[a] })
	quantized := image.NewPaletted(bounds, colors[:min(len(colors), 256)])
	paletteIndex := map[color.Color]uint8{}
	for _, c := range colors {
		paletteIndex[c] = uint8(quantized.Palette.Index(c))
	}
	for y := bounds.Min.Y; y < bounds.Max.Y; y++ {
		for x := bounds.Min.X; x < bounds.Max.X; x++ {
			quantized.SetColorIndex(x, y, paletteIndex[img.At(x, y)])
		}
	}
	return quantized
}
