"""Write the generated pages of the reference."""

from . import api, commands, configuration, openapi_file, routes, tuning

for module in (api, commands, configuration, openapi_file, routes, tuning):
    module.PAGE.write_text(module.page(), encoding="utf-8")
