"""Draws bars as an SVG file that can be read on light and dark pages."""

from xml.sax.saxutils import escape

WIDTH, NAMES, BAR, GAP = 640, 270, 22, 10


def bars(values, unit):
    """Returns the file's text: a bar for each name, with its value. Those that name kvctrl stand out."""
    most = max(values.values()) or 1
    lines = [f'<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{len(values) * (BAR + GAP) + GAP}" '
             'font-family="sans-serif" font-size="13" fill="#777">']
    for i, (name, value) in enumerate(values.items()):
        top, length = GAP + i * (BAR + GAP), (WIDTH - NAMES - 70) * value / most
        lines += [f'<text x="{NAMES - 8}" y="{top + 16}" text-anchor="end">{escape(name)}</text>',
                  f'<rect x="{NAMES}" y="{top}" width="{length:.1f}" height="{BAR}" rx="3" fill="{"#2f81f7" if "kvctrl" in name else "#9aa4b2"}"/>',
                  f'<text x="{NAMES + length + 6:.1f}" y="{top + 16}">{value:.2f}{escape(unit)}</text>']
    return "\n".join([*lines, "</svg>"]) + "\n"
