"""Write the generated pages of the reference."""

from . import api, commands, configuration, routes

for module in (api, commands, configuration, routes):
    module.PAGE.write_text(module.page(), encoding="utf-8")
