"""The XML namespace of a simulation's picture."""

SVG = "{http://www.w3.org/2000/svg}"
