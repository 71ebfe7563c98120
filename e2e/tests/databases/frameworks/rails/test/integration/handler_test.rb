require "test_helper"

class HandlerTest < ActionDispatch::IntegrationTest
  test "each order gets an invoice" do
    Invoice.create!(item: "bread")
    ["tea", "jam"].each do |item|
      ticket = Pyramid.call("pyramid_test_ticket()")
      post "/pyramid", params: { records: [{ offset: 0, value: item }] }, as: :json, headers: { "Pyramid-Ticket" => ticket }
    end
    assert_equal ["bread", "tea", "jam"], Invoice.order(:id).pluck(:item)
  end
end
