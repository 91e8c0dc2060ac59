// This program is not a test, so it must fail to turn the test mode on.
package main

import "synod.example/synod/synodtest"

func main() { synodtest.EnableTestMode() }
